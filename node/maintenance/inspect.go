package maintenance

import (
	"bytes"
	"io"
	"os"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/snapfile"
)

// Contents describes an intact snapshot file.
type Contents struct {
	snapfile.Summary
	Beginning *kvpb.Beginning
	Total     *kvpb.Ending
	Keyspaces []KeyspaceContents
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
func Inspect(path string) (*Contents, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return inspect(f)
}

func inspect(f io.Reader) (*Contents, error) {
	out := &Contents{}
	var last []byte // the previous key; the file lists the newest version of each key first
	var err error
	out.Summary, err = snapfile.Read(f, &snapfile.Visitor{
		Beginning: func(b *kvpb.Beginning) error { out.Beginning = b; return nil },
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
