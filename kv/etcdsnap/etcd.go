package etcdsnap

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// ReadEtcd reads a file written by `etcdctl snapshot save`, or the file member/snap/db of a stopped member. Only the
// former has a checksum.
func ReadEtcd(path string) (*Data, error) {
	size, err := verify(path)
	if err != nil {
		return nil, err
	}
	db, err := bbolt.Open(path, 0, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	if errors.Is(err, bolterrors.ErrTimeout) {
		return nil, errors.New("etcd still uses the file: stop etcd, or convert the output of etcdctl snapshot save")
	} else if err != nil {
		return nil, fmt.Errorf("open as an etcd snapshot: %w", err)
	}
	defer db.Close()
	d := &Data{Revision: 1, compacted: -1}
	return d, db.View(func(tx *bbolt.Tx) error {
		if tx.Size() > size {
			return fmt.Errorf("the etcd snapshot is truncated: it has %d of %d bytes", size, tx.Size())
		}
		keys := tx.Bucket([]byte(keyBucket))
		leases := tx.Bucket([]byte(leaseBucket))
		meta := tx.Bucket([]byte(metaBucket))
		if keys == nil || leases == nil || meta == nil {
			return errors.New("the file is a bbolt database, but not one of etcd")
		}
		for _, name := range []string{scheduledCompaction, finishedCompaction} {
			if at := meta.Get([]byte(name)); len(at) == positionLen {
				d.compacted = max(d.compacted, revisionOf(at))
			}
		}
		d.Revision = max(d.Revision, d.compacted)
		return errors.Join(keys.ForEach(d.addVersion), leases.ForEach(d.addLease))
	})
}

// verify checks the file's checksum, if it has one, and returns the size of the database.
func verify(path string) (size int64, err error) {
	f, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return 0, err
	}
	if info.Size()%512 != sha256.Size { // etcd's own test for a checksum
		return info.Size(), nil
	}
	size, sum := info.Size()-sha256.Size, sha256.New()
	if _, err := io.CopyN(sum, f, size); err != nil {
		return 0, err
	}
	want, err := io.ReadAll(f)
	if err == nil && !bytes.Equal(sum.Sum(nil), want) {
		err = errors.New("the etcd snapshot is corrupt: checksum mismatch")
	}
	return size, err
}

func (d *Data) addVersion(pos, value []byte) error {
	var kv mvccpb.KeyValue
	if len(pos) < positionLen || proto.Unmarshal(value, &kv) != nil {
		return fmt.Errorf("the etcd snapshot is corrupt: invalid version at position %x", pos)
	}
	rec := eval.Record{
		Create:    base.Revision(kv.CreateRevision),
		Mod:       revisionOf(pos),
		Version:   kv.Version,
		Lease:     kv.Lease,
		Value:     kv.Value,
		Sub:       uint32(binary.BigEndian.Uint64(pos[9:])),
		Tombstone: len(pos) > positionLen,
	}
	d.Revision = max(d.Revision, rec.Mod)
	if len(kv.Key) > 0 { // the empty key only raises the revision: see putVersions
		d.versions = append(d.versions, version{kv.Key, rec})
	}
	return nil
}

func (d *Data) addLease(id, value []byte) error {
	var l etcdLease
	if err := proto.Unmarshal(value, &l); err != nil {
		return fmt.Errorf("the etcd snapshot is corrupt: invalid lease %x: %w", id, err)
	}
	d.leases = append(d.leases, &kvpb.LeaseRecord{
		Id:              l.ID,
		Ttl:             max(l.Remaining_TTL, 1),
		GrantedRevision: int64(len(d.leases) + 1),
	})
	return nil
}

// WriteEtcd writes a snapshot that `etcdutl snapshot restore` accepts. f must be empty and open for reading and
// writing. It does not sync f.
func (d *Data) WriteEtcd(f *os.File) error {
	db, err := bbolt.Open(f.Name(), 0o600, &bbolt.Options{NoSync: true, NoGrowSync: true, InitialMmapSize: mappedBytes})
	if err != nil {
		return err
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		for name, put := range map[string]func(*bbolt.Bucket) error{
			keyBucket:   d.putVersions,
			leaseBucket: d.putLeases,
			metaBucket:  d.putCompaction,
		} {
			b, err := tx.CreateBucket([]byte(name))
			if err != nil {
				return err
			}
			b.FillPercent = 1
			if err := put(b); err != nil {
				return err
			}
		}
		return nil
	})
	if err := errors.Join(err, db.Close()); err != nil {
		return err
	}
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return err
	}
	_, err = f.Write(sum.Sum(nil))
	return err
}

// putVersions writes all versions to etcd's key bucket. It assigns new sub-revisions, because etcd needs them to be
// unique. In Cairn, the tombstones of one deletion, and writes in different ranges, may share a sub-revision.
func (d *Data) putVersions(b *bbolt.Bucket) error {
	slices.SortFunc(d.versions, func(a, b version) int {
		return cmp.Or(cmp.Compare(a.Mod, b.Mod), cmp.Compare(a.Sub, b.Sub), bytes.Compare(a.key, b.key))
	})
	last, sub := base.Revision(1), uint64(0)
	for _, v := range d.versions {
		sub++
		if v.Mod != last {
			last, sub = v.Mod, 0
		}
		at, kv := position(v.Mod, sub), &mvccpb.KeyValue{Key: v.key}
		if v.Tombstone {
			at = append(at, tombstoneMark)
		} else {
			kv.CreateRevision, kv.ModRevision = int64(v.Create), int64(v.Mod)
			kv.Version, kv.Lease, kv.Value = v.Version, v.Lease, v.Value
		}
		if err := put(b, at, kv); err != nil {
			return err
		}
	}
	if last == d.Revision {
		return nil
	}
	// etcd takes its current revision from its last version. Clients of a sharded keyspace may have seen a later
	// revision, and watches that resume there would miss etcd's next writes. So raise the revision with a tombstone for
	// the empty key, which no client can read or watch.
	return put(b, append(position(d.Revision, 0), tombstoneMark), &mvccpb.KeyValue{})
}

func (d *Data) putLeases(b *bbolt.Bucket) error {
	for _, l := range d.leases {
		key := binary.BigEndian.AppendUint64(nil, uint64(l.Id))
		if err := put(b, key, &etcdLease{ID: l.Id, Remaining_TTL: l.Ttl}); err != nil {
			return err
		}
	}
	return nil
}

func (d *Data) putCompaction(b *bbolt.Bucket) error {
	if d.compacted < 1 {
		return nil
	}
	at := position(d.compacted, 0)
	return errors.Join(b.Put([]byte(scheduledCompaction), at), b.Put([]byte(finishedCompaction), at))
}

func put(b *bbolt.Bucket, key []byte, m proto.Message) error {
	value, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return b.Put(key, value)
}
