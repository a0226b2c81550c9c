package ranges

import (
	"errors"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A recovery can continue `sys` from a replica that has missed a creation, and the index from one that has not.
func TestDropAcceptsIDOnlyWithoutRecord(t *testing.T) {
	f, ctx := newFakeCluster(), t.Context()
	m := f.keyspaces(3)
	rec, err := m.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "orders"})
	must(t, err)
	ks := base.KeyspaceID(rec.KeyspaceId)
	refuses := func(why string, id base.KeyspaceID) {
		t.Helper()
		_, err := m.Drop(ctx, id.String())
		if _, ok := errors.AsType[*base.NoKeyspace](err); !ok {
			t.Errorf("%s: got error %v, want that %s does not exist", why, err, id)
		}
	}
	refuses("with a record", ks)
	refuses("with an ID that a later keyspace will get", ks+1)

	var lose sysrecords.Txn
	lose.Delete(sysrecords.KeyspaceKey("orders"))
	_, err = lose.Commit(ctx, f)
	must(t, err)
	if n, err := m.Drop(ctx, ks.String()); n != 1 || err != nil || len(f.kvs[base.KeyspaceMeta]) != 0 {
		t.Errorf("got %d ranges, error %v, index %v; want one range, and no entry", n, err, f.kvs[base.KeyspaceMeta])
	}
	if tombstones, err := sysrecords.Tombstones(ctx, f); err != nil || len(tombstones) != 1 {
		t.Errorf("got tombstones %v, error %v; want one", tombstones, err)
	}
}
