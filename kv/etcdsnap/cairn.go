package etcdsnap

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/snapfile"
)

// ReadCairn reads one keyspace of a Cairn snapshot. It returns an error of kv/snapfile if the file is damaged, or is
// not a Cairn snapshot.
func ReadCairn(r io.Reader, keyspace string) (*Data, error) {
	var (
		d          Data
		names      []string
		inKeyspace bool
		node       uint64 // set if the snapshot was read from this node only
		leases     = make(map[int64]bool)
	)
	_, err := snapfile.Read(r, &snapfile.Visitor{
		Beginning: func(b *kvpb.Beginning) error { node = b.OnlyNode; return nil },
		Keyspace: func(k *kvpb.Keyspace) error {
			names, inKeyspace = append(names, k.Name), k.Name == keyspace
			if inKeyspace {
				if node != 0 && len(k.Replicas) == 0 {
					return fmt.Errorf("the snapshot was read only from n%d, which had no replica of the keyspace %s",
						node, keyspace)
				}
				d.Revision = base.Revision(k.Revision)
			}
			return nil
		},
		Leases: func(block *kvpb.Leases) error {
			for _, l := range block.Leases {
				if inKeyspace && !l.Ending {
					d.leases, leases[l.Id] = append(d.leases, &kvpb.LeaseRecord{Id: l.Id, Ttl: l.Ttl}), true
				}
			}
			return nil
		},
		Version: func(v *snapfile.Version, rec *eval.Record) error {
			if !inKeyspace {
				return nil
			}
			newest := len(d.versions) == 0 || !bytes.Equal(v.Key, d.versions[len(d.versions)-1].key)
			// The key's lease was revoked while the snapshot was taken. etcd would never delete a key with an unknown
			// lease, so add a lease that expires after a second.
			if newest && rec.Lease != 0 && !leases[rec.Lease] {
				d.leases, leases[rec.Lease] = append(d.leases, &kvpb.LeaseRecord{Id: rec.Lease, Ttl: 1}), true
			}
			cloned := version{bytes.Clone(v.Key), *rec}
			cloned.Value = bytes.Clone(rec.Value)
			d.versions = append(d.versions, cloned)
			return nil
		},
		KeyspaceEnd: func(e *kvpb.KeyspaceEnd) error {
			if inKeyspace {
				d.compacted = base.Revision(e.Compacted)
			}
			return nil
		},
	})
	if err == nil && !slices.Contains(names, keyspace) {
		err = fmt.Errorf("unknown keyspace %q (the snapshot has %s)", keyspace, strings.Join(names, ", "))
	}
	return &d, err
}

// WriteCairn writes a Cairn snapshot with the single keyspace `default`. writer is the version of this binary.
func (d *Data) WriteCairn(w io.Writer, writer string, now time.Time) error {
	// The revisions of a sharded keyspace are the microseconds since the cluster was created. Backdate the creation, so
	// that the imported revisions are not ahead of the clock if the keyspace is sharded later.
	created := now.UnixMicro() - int64(d.Revision)
	f, err := snapfile.NewWriter(w, &kvpb.Beginning{
		Writer:                   writer,
		ClusterCreatedUnixMicros: created,
		TakenUnixMicros:          now.UnixMicro(),
	})
	if err != nil {
		return err
	}
	space := &kvpb.Keyspace{
		Name:       base.KeyspaceDefault.String(),
		KeyspaceId: uint64(base.KeyspaceDefault),
		Single:     true,
		Revision:   int64(d.Revision),
	}
	if err := f.Keyspace(space); err != nil {
		return err
	}
	slices.SortFunc(d.leases, func(a, b *kvpb.LeaseRecord) int { return cmp.Compare(uint64(a.Id), uint64(b.Id)) })
	for block := range slices.Chunk(d.leases, leasesPerBlock) {
		if err := f.Leases(block); err != nil {
			return err
		}
	}
	if err := d.writeVersions(f); err != nil {
		return err
	}
	if err := f.EndKeyspace(d.compacted); err != nil {
		return err
	}
	return f.Close()
}

// writeVersions keeps only the last write of a key in each revision, as Cairn's transactions do.
func (d *Data) writeVersions(f *snapfile.Writer) error {
	slices.SortFunc(d.versions, func(a, b version) int {
		return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(b.Mod, a.Mod), cmp.Compare(b.Sub, a.Sub))
	})
	d.versions = slices.CompactFunc(d.versions, func(a, b version) bool {
		return a.Mod == b.Mod && bytes.Equal(a.key, b.key)
	})
	var (
		block snapfile.Encoder
		size  int
	)
	for i, v := range d.versions {
		if n := len(v.key) + len(v.Value); n > eval.MaxRequestBytes {
			return fmt.Errorf(
				"key %q has %d bytes including its value at revision %d, but the limit is %d: delete it, and compact etcd",
				v.key, n, v.Mod, eval.MaxRequestBytes)
		}
		record := eval.AppendRecord(nil, &v.Record)
		block.Add(&snapfile.Version{Key: v.key, Revision: v.Mod, Record: record})
		size += len(v.key) + len(record) + versionOverheadBytes
		if size < snapfile.ArchivePageBytes && i < len(d.versions)-1 {
			continue
		}
		count := uint64(block.Count())
		if err := f.Versions(block.Payload(), count); err != nil {
			return err
		}
		size = 0
	}
	return nil
}
