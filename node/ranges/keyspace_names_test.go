package ranges

import (
	"context"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// silentCluster answers no read.
type silentCluster struct{ Cluster }

func (silentCluster) Range(ctx context.Context, _ base.KeyspaceID, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestNamesResolveWithoutSys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "keyspaces")
	synctest.Test(t, func(t *testing.T) {
		f, ctx := newFakeCluster(), t.Context()
		create := func() base.KeyspaceID {
			rec, err := f.keyspaces(3).Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "app"})
			must(t, err)
			return base.KeyspaceID(rec.KeyspaceId)
		}
		find := func(when string, m *Keyspaces, name string, want base.KeyspaceID, wantWait time.Duration) {
			t.Helper()
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			began := time.Now()
			got, err := m.Find(ctx, name)
			if waited := time.Since(began); got != want || waited != wantWait {
				t.Errorf("%s: got %d (%v) after %s, want %d after %s", when, got, err, waited, want, wantWait)
			}
		}
		first, m := create(), f.keyspaces(3)
		must(t, m.readNames(ctx))
		must(t, m.names.save(path))

		cfg := m.cfg
		cfg.Cluster, cfg.NamesFile = silentCluster{}, path
		m = NewKeyspaces(cfg)
		find("first request after a restart", m, "app", first, keyspaceNameWait)
		find("unknown name", m, "other", 0, time.Minute)
		find("later request", m, "app", first, 0)

		m.cfg.Cluster = f
		must(t, m.readNames(ctx))
		_, err := f.keyspaces(3).Drop(ctx, "app")
		must(t, err)
		find("created again after sys has returned", m, "app", create(), 0)
	})
}

func TestNameIsReservedWhileDroppedKeyspaceCanServe(t *testing.T) {
	for firstDown, want := range map[base.NodeID]codes.Code{2: codes.FailedPrecondition, 3: codes.OK} {
		f, ctx := newFakeCluster(), t.Context()
		m, req := f.keyspaces(3), &clusterpb.CreateKeyspaceRequest{Name: "app"}
		rec, err := m.Create(ctx, req)
		must(t, err)
		_, err = NewKeyspaces(KeyspacesConfig{Cluster: nodesDown{f, firstDown}}).Drop(ctx, "app")
		must(t, err)
		if _, err := m.Create(ctx, req); code(err) != want {
			t.Errorf("%s to n3 have missed the drop: got error %v, want %s", firstDown, err, want)
		}
		_, err = m.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "other"})
		must(t, err)
		var purged sysrecords.Txn
		purged.Delete(sysrecords.TombstoneKey(base.KeyspaceID(rec.KeyspaceId)))
		_, err = purged.Commit(ctx, f)
		must(t, err)
		must(t, m.checkNameFree(ctx, "app"))
	}
}
