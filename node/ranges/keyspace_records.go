package ranges

import (
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// storedKeyspace is the record of a keyspace in `sys`, with the revision of its last modification.
type storedKeyspace struct {
	*metapb.KeyspaceRecord
	revision int64
}

// read returns the record of a keyspace, or nil.
func (m *Keyspaces) read(ctx context.Context, name string) (*storedKeyspace, error) {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.KeyspaceKey(name))
	if err != nil || kv.ModRevision == 0 {
		return nil, err
	}
	return decode(kv)
}

func decode(kv *mvccpb.KeyValue) (*storedKeyspace, error) {
	rec := &metapb.KeyspaceRecord{}
	return &storedKeyspace{rec, kv.ModRevision}, sysrecords.Decode(kv, rec)
}

// List returns all keyspaces created by users, sorted by name.
func (m *Keyspaces) List(ctx context.Context) ([]*metapb.KeyspaceRecord, error) {
	return sysrecords.Keyspaces(ctx, m.cfg.Cluster)
}

// write stores the record of a keyspace if its mod revision is still the given one, and reports whether it did.
// Revision 0 requires that no record exists.
func (m *Keyspaces) write(ctx context.Context, name string, revision int64, rec *metapb.KeyspaceRecord) (bool, error) {
	var t sysrecords.Txn
	t.IfModRevision(sysrecords.KeyspaceKey(name), revision)
	t.PutMessage(sysrecords.KeyspaceKey(name), rec)
	return t.Commit(ctx, m.cfg.Cluster)
}

// allocateIDs allocates n consecutive ids from a counter, and returns the first.
func (m *Keyspaces) allocateIDs(ctx context.Context, counter []byte, n uint64) (uint64, error) {
	return sysrecords.AllocateIDs(ctx, m.cfg.Cluster, counter, base.FirstFreeID, n)
}
