package maintenance

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"

	"filippo.io/age"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Contents describes an intact snapshot file.
type Contents struct {
	snapfile.Summary
	Beginning *kvpb.Beginning
	Total     *kvpb.Ending
	Keyspaces []KeyspaceContents

	// Only a complete snapshot has records of `sys`.
	records         []*mvccpb.KeyValue
	keyspaceRecords []*metapb.KeyspaceRecord // some of the records, decoded
}

// IsComplete reports whether the snapshot has Cairn's own records, and not only the keys of clients.
func (c *Contents) IsComplete() bool { return len(c.Beginning.SealKey) > 0 }

// Groups returns the names of the shard groups that a restore brings back.
func (c *Contents) Groups() (names []string) {
	for _, rec := range c.keyspaceRecords {
		if rec.ShardGroup != nil && isRestored(rec) {
			names = append(names, rec.Name)
		}
	}
	return names
}

// CountRecords returns the number of records of `sys`, by sysrecords.Kind.Name.
func (c *Contents) CountRecords() map[string]int {
	counts := map[string]int{}
	for _, kv := range c.records {
		kind, _ := sysrecords.KindOf(kv.Key)
		counts[cmp.Or(kind.Name, "unknown records")]++
	}
	return counts
}

func (c *Contents) addRecords(block *kvpb.Records) error {
	for _, r := range block.Records {
		kv := &mvccpb.KeyValue{Key: r.Key, Value: r.Value}
		c.records = append(c.records, kv)
		if !sysrecords.IsKeyspaceKey(r.Key) {
			continue
		}
		rec := &metapb.KeyspaceRecord{}
		if err := sysrecords.Decode(kv, rec); err != nil {
			return err
		}
		c.keyspaceRecords = append(c.keyspaceRecords, rec)
	}
	return nil
}

// KeyspaceContents describes a keyspace of a snapshot file.
type KeyspaceContents struct {
	*kvpb.Keyspace
	*kvpb.KeyspaceEnd
	Keys uint64 // live keys at the file's revision
}

// Incomplete returns the names of the keyspaces with missing spans of keys. Keys can be missing only from a snapshot of
// a single node's store.
func (c *Contents) Incomplete() (names []string) {
	for _, k := range c.Keyspaces {
		if c.Beginning.OnlyNode != 0 && lacksSpan(k.Keyspace) {
			names = append(names, k.Name)
		}
	}
	return names
}

// lacksSpan reports whether the listed replicas of a keyspace leave a gap.
func lacksSpan(k *kvpb.Keyspace) bool {
	var next []byte // first key that is not covered yet
	for _, r := range k.Replicas {
		if bytes.Compare(r.Start, next) > 0 {
			return true
		}
		next = r.End
		if len(next) == 0 {
			return false
		}
	}
	return k.MoreReplicas == 0
}

// Inspect reads a whole file and returns its contents. It returns an error of kv/snapfile if the file is damaged.
// An encrypted file needs the identity of one of its recipients.
func Inspect(path string, identities ...age.Identity) (contents *Contents, err error) {
	err = readSnapshot(path, identities, func(r io.Reader) (err error) {
		contents, err = inspect(r)
		return err
	})
	return contents, err
}

// readSnapshot passes the decrypted contents of a file to read. With identities, the file must be encrypted.
func readSnapshot(path string, identities []age.Identity, read func(io.Reader) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	if len(identities) == 0 {
		err = read(f)
		if errors.Is(err, snapfile.ErrEncrypted) {
			err = fmt.Errorf("%w: give its private key with --identity", err)
		}
		return err
	}
	decrypted, err := age.Decrypt(f, identities...)
	if _, isOtherKey := errors.AsType[*age.NoIdentityMatchError](err); isOtherKey {
		return errors.New("the snapshot is encrypted for other keys than that of --identity")
	} else if err != nil {
		return fmt.Errorf("the snapshot is damaged, or is not encrypted and needs no --identity: %w", err)
	}
	return read(decrypted)
}

func inspect(f io.Reader) (*Contents, error) {
	out := &Contents{}
	var last []byte // the previous key; the file lists the newest version of each key first
	var err error
	out.Summary, err = snapfile.Read(f, &snapfile.Visitor{
		Beginning: func(b *kvpb.Beginning) error { out.Beginning = b; return nil },
		Records:   out.addRecords,
		Keyspace: func(k *kvpb.Keyspace) error {
			out.Keyspaces, last = append(out.Keyspaces, KeyspaceContents{Keyspace: k}), nil
			return nil
		},
		Version: func(v *snapfile.Version, rec *eval.Record) error {
			if last == nil || string(last) != string(v.Key) {
				last = append(last[:0:0], v.Key...)
				if !rec.Tombstone {
					out.Keyspaces[len(out.Keyspaces)-1].Keys++
				}
			}
			return nil
		},
		KeyspaceEnd: func(e *kvpb.KeyspaceEnd) error {
			out.Keyspaces[len(out.Keyspaces)-1].KeyspaceEnd = e
			return nil
		},
		Ending: func(e *kvpb.Ending) error { out.Total = e; return nil },
	})
	if err == nil && (len(out.Keyspaces) == 0 || out.Keyspaces[0].Name != base.KeyspaceDefault.String()) {
		err = &snapfile.CorruptError{Why: "the first keyspace is not default"}
	}
	if err != nil {
		return nil, err
	}
	return out, nil
}
