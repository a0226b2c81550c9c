package maintenance

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
)

// keyIn returns the first key of the range with a number.
func keyIn(number int) string { return fmt.Sprintf("%05d", number) }

// shardWidely creates many ranges on node 1. The other nodes know none of them.
func (c *cluster) shardWidely(ranges int) {
	var all []*metapb.RangeDescriptor
	for i := range ranges {
		all = append(all, &metapb.RangeDescriptor{
			RangeId: uint64(routertest.ShardedRange) + uint64(i), KeyspaceId: uint64(routertest.Sharded),
			Start: []byte(keyIn(i)), End: []byte(keyIn(i + 1)), Generation: 1, NextReplicaId: 2,
			Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
		})
	}
	all[0].Start, all[ranges-1].End = nil, nil
	n := c.Nodes[1]
	for page := range slices.Chunk(all, 1000) {
		must(c.t, n.Store.CreateReplicas(page...))
		_, err := n.Write(c.Context(), base.KeyspaceMeta, route.DescriptorKey(page[0]), &kvpb.Command{
			Body: &kvpb.Command_PublishDescriptors{PublishDescriptors: &kvpb.PublishDescriptors{Descriptors: page}},
		})
		must(c.t, err)
	}
	c.Until("all ranges have a leader", func() bool { leaders, _ := n.Store.Leaders(); return leaders == ranges+4 })
}

// count calls write with 1, 2, 3 and so on, until the returned function is called. count returns once the first write
// has succeeded.
func (c *cluster) count(write func(value string) error) (stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	must(c.t, write("1"))
	var wg sync.WaitGroup
	wg.Go(func() {
		for i := 2; ctx.Err() == nil; {
			if err := write(strconv.Itoa(i)); err == nil {
				i++
			}
			<-time.After(time.Millisecond)
		}
	})
	return func() { cancel(); wg.Wait() }
}

// The keyspace has more ranges than one read may cover, and clients write to it through nodes whose clocks differ.
// Only the network takes time, because on a slow machine a backup rightly gives up instead of holding up writers.
func TestBackupOfManyRangesIsConsistent(t *testing.T) { synctest.Test(t, testBackupOfManyRanges) }

func testBackupOfManyRanges(t *testing.T) {
	const ranges, ks = 8200, routertest.Sharded
	c, ctx := newCluster(t, 3), t.Context()
	c.shardWidely(ranges)
	c.Nodes[3].ClockSkew.Store(-60e6)
	c.Intercept(func(routertest.Message) routertest.Fate {
		<-time.After(100 * time.Microsecond)
		return routertest.Deliver
	})
	cause, effect, left, right := keyIn(0), keyIn(ranges-1), keyIn(3000), keyIn(6000)
	stopPuts := c.count(func(value string) error {
		_, err := c.Nodes[1].Put(ctx, ks, cause, value)
		if err == nil {
			_, err = c.Nodes[3].Put(ctx, ks, effect, value)
		}
		return err
	})
	stopTxns := c.count(func(value string) error {
		both := &pb.TxnRequest{}
		for _, key := range []string{left, right} {
			put := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
			both.Success = append(both.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
		cmd := &kvpb.Command{Body: &kvpb.Command_Txn{Txn: routertest.Encode(both)}}
		_, err := c.Nodes[1].Write(ctx, ks, []byte(left), cmd)
		return err
	})
	stop := func() { stopPuts(); stopTxns() }
	defer stop()

	file, err := os.Create(filepath.Join(t.TempDir(), "backup"))
	must(t, err)
	defer file.Close()
	records := []*metapb.KeyspaceRecord{
		{KeyspaceId: uint64(ks), Name: "wide", State: metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE},
	}
	must(t, Save(ctx, &Source{
		Cluster: c.replicas[2], Pin: c.Nodes[2].Store.Pin, Beginning: &kvpb.Beginning{ClusterId: 7},
		Keyspaces: func(context.Context) ([]*metapb.KeyspaceRecord, error) { return records, nil },
	}, file))
	stop()

	dir := filepath.Join(t.TempDir(), "store")
	_, err = Restore(RestoreConfig{File: file.Name(), Dir: dir, Logger: slog.New(slog.DiscardHandler)})
	must(t, err)
	eng := openStore(t, dir)
	view, err := apply.ReadView(eng, base.FirstFreeID)
	must(t, err)
	resp, err := eval.Range(eng, view.Env(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	must(t, err)
	got := map[string]int{}
	for _, kv := range resp.Kvs {
		got[string(kv.Key)], _ = strconv.Atoi(string(kv.Value))
	}
	if lead := got[cause] - got[effect]; len(got) != 4 || lead != 0 && lead != 1 || got[left] != got[right] {
		t.Errorf("restored %v, want four keys, %s equal to %s or one ahead, and %s equal to %s",
			got, cause, effect, left, right)
	}
}

// failingPages fails the first requests for pages.
type failingPages struct {
	BackupCluster
	errs []error
}

func (f *failingPages) ExportPage(
	ctx context.Context, ks base.KeyspaceID, pin *store.Pin, req *kvpb.ExportRequest,
) (*kvpb.ExportResponse, error) {
	if len(f.errs) == 0 {
		return f.BackupCluster.ExportPage(ctx, ks, pin, req)
	}
	err := f.errs[0]
	f.errs = f.errs[1:]
	return nil, err
}

func TestBackupOutlastsFailureOfLeader(t *testing.T) {
	c := newCluster(t, 1)
	c.put(base.KeyspaceDefault, "k", "v")
	save := func(errs ...error) error {
		return Save(t.Context(), &Source{
			Cluster: &failingPages{c.replicas[1], errs}, Pin: c.Nodes[1].Store.Pin,
			Beginning: &kvpb.Beginning{ClusterId: 7},
			Keyspaces: func(context.Context) ([]*metapb.KeyspaceRecord, error) { return nil, nil },
		}, io.Discard)
	}
	noLeader := &base.NotLeader{Range: base.RangeDefault}
	if err := save(&base.Ambiguous{Cause: context.DeadlineExceeded}, noLeader); err != nil {
		t.Errorf("during an election: got %v, want no error", err)
	}
	if err := save(context.DeadlineExceeded); err != nil {
		t.Errorf("after one slow step: got %v, want no error", err)
	}
	if err := save(slices.Repeat([]error{noLeader}, saveAttempts)...); !errors.Is(err, noLeader) {
		t.Errorf("during an outage: got %v, want %v", err, noLeader)
	}
}
