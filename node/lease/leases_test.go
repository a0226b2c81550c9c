package lease_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/router/routertest"
)

const sharded = routertest.Sharded

// cluster is a few nodes with leases. Its keyspace has one range for each first digit of a key, on the nodes in turn.
type cluster struct {
	*routertest.Cluster
	t      *testing.T
	leases map[base.NodeID]*lease.Leases
}

func newCluster(t *testing.T, nodes, ranges int) *cluster {
	t.Helper()
	c := &cluster{t: t, leases: make(map[base.NodeID]*lease.Leases)}
	c.Cluster = routertest.New(t, nodes, func(n *routertest.Node) {
		l := lease.New(n.Store, n.Router, slog.New(slog.DiscardHandler))
		n.Observers.Replicas = append(n.Observers.Replicas, l)
		n.Observers.Applies = append(n.Observers.Applies, l)
		nodepb.RegisterLeasesServer(&n.Services, l)
		l.Start()
		t.Cleanup(l.Stop)
		c.leases[n.ID] = l
	})
	c.Shard(ranges)
	return c
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// anchoredIn returns the ID of a lease that is anchored in the range of a digit.
func anchoredIn(digit byte, n int64) int64 { return int64('0'+digit)<<56 | n }

func (c *cluster) grant(id, ttl int64) {
	c.t.Helper()
	_, err := c.leases[1].Grant(c.Context(), sharded, id, ttl)
	must(c.t, err)
}

// write proposes a write through a node, as the KV service does.
func (c *cluster) write(node base.NodeID, key string, cmd *kvpb.Command) error {
	_, err := c.Nodes[node].Write(c.Context(), sharded, []byte(key), cmd)
	if lease.IsNotFound(err) {
		_, err = c.leases[node].WriteAttached(c.Context(), sharded, []byte(key), cmd)
	}
	return err
}

// put writes a key that belongs to a lease.
func (c *cluster) put(node base.NodeID, key string, id int64) error {
	return c.write(node, key, &kvpb.Command{Body: &kvpb.Command_Put{
		Put: routertest.Encode(&pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: id})}})
}

func (c *cluster) txn(node base.NodeID, key string, txn *pb.TxnRequest) error {
	return c.write(node, key, &kvpb.Command{Body: &kvpb.Command_Txn{Txn: routertest.Encode(txn)}})
}

func putOp(key string, id int64) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Lease: id}}}
}

// keys returns the keys of a snapshot of the keyspace.
func (c *cluster) keys() (out []string) {
	c.t.Helper()
	resp, err := c.Nodes[1].Range(c.Context(), sharded, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	must(c.t, err)
	for _, kv := range resp.Kvs {
		out = append(out, string(kv.Key))
	}
	return out
}

// keepAlive keeps leases alive, and returns the results in the order of ids.
func (c *cluster) keepAlive(node base.NodeID, ids ...int64) ([]lease.KeepAliveResult, error) {
	kept := make([]lease.KeepAliveResult, len(ids))
	return kept, c.leases[node].KeepAlive(c.Context(), sharded, ids, func(at int, k lease.KeepAliveResult) error {
		kept[at] = k
		return nil
	})
}

// A lease can have keys in any range. All of them are deleted when it is revoked.
func TestLeaseHasKeysInSeveralRanges(t *testing.T) {
	c := newCluster(t, 3, 4)
	id := anchoredIn(1, 7)
	c.grant(id, 60)
	for _, key := range []string{"0a", "1a", "1b", "3a"} {
		must(t, c.put(3, key, id))
	}
	nested := &pb.TxnRequest{Success: []*pb.RequestOp{putOp("2a", id)}}
	must(t, c.txn(3, "2a", &pb.TxnRequest{
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: nested}}},
	}))
	must(t, c.put(3, "2b", 0))

	info, err := c.leases[3].TimeToLive(c.Context(), sharded, id)
	if err != nil || info.RemainingSeconds < 50 || len(info.Lease.GetSpans()) == 0 {
		t.Fatalf("TimeToLive() = %v, %v; want almost 60 s, and the spans of its keys", info, err)
	}
	held, err := c.leases[2].Keys(c.Context(), sharded, info.Lease)
	if want := []string{"0a", "1a", "1b", "2a", "3a"}; err != nil || fmt.Sprintf("%s", held) != fmt.Sprint(want) {
		t.Errorf("Keys() = %s, %v; want %s", held, err, want)
	}
	if _, err := c.leases[2].Revoke(c.Context(), sharded, id, nil /* writable */); err != nil {
		t.Fatal(err)
	}
	if got := c.keys(); !slices.Equal(got, []string{"2b"}) {
		t.Errorf("keys after the lease was revoked = %s, want only 2b", got)
	}
	for _, key := range []string{"0a", "1a", "2a", "3a"} {
		if err := c.put(3, key, id); !lease.IsNotFound(err) {
			t.Errorf("put of %s with a revoked lease = %v, want lease not found", key, err)
		}
	}
	if _, err := c.leases[3].Revoke(c.Context(), sharded, id, nil /* writable */); !lease.IsNotFound(err) {
		t.Errorf("second Revoke() = %v, want lease not found", err)
	}
	// A new lease with the same ID is independent of the old one.
	c.grant(id, 60)
	must(t, c.put(3, "3z", id))
	if got := c.keys(); !slices.Equal(got, []string{"2b", "3z"}) {
		t.Errorf("keys after the ID was granted again = %s, want 2b and 3z", got)
	}
}

// isQuery reports whether a message asks a leader about leases.
func isQuery(m routertest.Message) bool { return m.Method == "QueryLeases" && m.Call != nil }

// loseFirstQuery makes the network lose the first query from now on. The channel is closed when it is lost.
func (c *cluster) loseFirstQuery() <-chan struct{} {
	lost := make(chan struct{})
	var once sync.Once
	c.Intercept(func(m routertest.Message) (fate routertest.Fate) {
		if isQuery(m) {
			once.Do(func() {
				fate = routertest.Lose
				close(lost)
			})
		}
		return fate
	})
	return lost
}

// One call renews two leases. One lease is kept alive although the leader of the other lease's range does not answer.
func TestSilentLeaderDelaysOnlyItsLeases(t *testing.T) {
	c := newCluster(t, 2, 2)
	silent, led := anchoredIn(0, 1), anchoredIn(1, 1) // node 2 leads the range of the second one
	c.grant(silent, 60)
	c.grant(led, 60)
	c.loseFirstQuery()
	ctx, cancel := context.WithCancel(c.Context())
	defer cancel()
	err := c.leases[2].KeepAlive(ctx, sharded, []int64{silent, led}, func(at int, k lease.KeepAliveResult) error {
		if at == 1 && k.TTL == 60 {
			cancel()
		}
		return nil
	})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("KeepAlive() = %v, want %v after the second lease was renewed", err, context.Canceled)
	}
}

// The leases of many callers are renewed with few queries, and without log entries. The node leads half of the ranges
// itself. The test runs in virtual time, because a lease that has had no keep-alive for a second gets a checkpoint.
func TestKeepAlivesAreBatched(t *testing.T) { synctest.Test(t, testKeepAlivesAreBatched) }

func testKeepAlivesAreBatched(t *testing.T) {
	const leases = 2000
	c := newCluster(t, 2, 2)
	for i := range int64(leases) {
		c.grant(anchoredIn(byte(i%2), i), 60)
	}
	applied := func() (out [2]uint64) {
		for i := range out {
			out[i] = c.Nodes[base.NodeID(1+i)].Store.View(routertest.ShardedRange + base.RangeID(i)).AppliedIndex
		}
		return out
	}
	before, queries := applied(), c.Calls("QueryLeases")
	lost := c.loseFirstQuery() // all other callers wait for its end
	var wg sync.WaitGroup
	for i := range int64(leases) {
		wg.Go(func() {
			kept, err := c.keepAlive(2, anchoredIn(0, i), anchoredIn(1, i)) // one of the two exists
			if err != nil || kept[i%2].TTL != 60 || kept[1-i%2].TTL != 0 {
				t.Errorf("lease %d: %v, %v; want one TTL of 60 and one of 0", i, kept, err)
			}
		})
	}
	<-lost
	c.Until("the leases are queued", func() bool {
		return c.leases[2].QueuedKeepAlives(sharded, routertest.ShardedRange) == leases-1
	})
	c.Intercept(nil)
	wg.Wait()
	if after := applied(); after != before {
		t.Errorf("applied indexes = %v, want %v as before", after, before)
	}
	queries = c.Calls("QueryLeases") - queries
	if queries == 0 || queries > 3 {
		t.Errorf("sent %d queries for %d callers, want between 1 and 3", queries, leases)
	}
	if got := c.leases[1].Counts(); got.Leases != leases/2 || got.Renewed != leases/2 {
		t.Errorf("Counts() of the leader of half of the leases = %+v, want %d leases, each renewed once", got, leases/2)
	}
}

// A query whose connection breaks is sent again.
func TestKeepAliveIsRepeated(t *testing.T) {
	c := newCluster(t, 2, 1)
	c.grant(7, 60)
	lost := c.loseFirstQuery()
	go func() {
		<-lost
		c.Intercept(nil)
	}()
	if kept, err := c.keepAlive(2, 7); err != nil || kept[0].TTL != 60 {
		t.Errorf("KeepAlive() = %v, %v; want a TTL of 60", kept, err)
	}
}

// A keep-alive gives up on a silent node long before its deadline, although the node's connections stay open.
func TestKeepAliveLeavesSilentNode(t *testing.T) {
	c := newCluster(t, 3, 1)
	_, err := c.leases[1].Grant(c.Context(), base.KeyspaceDefault, 7, 60)
	must(t, err)
	c.Nodes[3].Learn(routertest.RangeOn(base.RangeDefault, 6, 2, 1))
	var asked atomic.Bool
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.To != 2 {
			return routertest.Deliver
		}
		asked.Store(true)
		return routertest.Lose
	})
	ctx, cancel := context.WithTimeout(c.Context(), base.RequestTimeout/2)
	defer cancel()
	err = c.leases[3].KeepAlive(ctx, base.KeyspaceDefault, []int64{7}, func(_ int, k lease.KeepAliveResult) error {
		if k.TTL != 60 {
			t.Errorf("TTL = %d, want 60", k.TTL)
		}
		return nil
	})
	if err != nil || !asked.Load() {
		t.Errorf("KeepAlive() = %v, silent node asked = %t; want success after asking it", err, asked.Load())
	}
}

// A lease that no client renews expires after its TTL, with its keys in all ranges.
func TestLeaseExpiresInAllRanges(t *testing.T) {
	c := newCluster(t, 3, 3)
	id := anchoredIn(1, 9)
	began := time.Now()
	c.grant(id, base.LeaseMinTTL)
	for _, key := range []string{"0a", "1a", "2a"} {
		must(t, c.put(1, key, id))
	}
	c.Until("the keys are deleted", func() bool { return len(c.keys()) == 0 })
	if took := time.Since(began); took < base.LeaseMinTTL*time.Second {
		t.Errorf("the lease expired after %s, want at least %d s", took, base.LeaseMinTTL)
	}
	c.Until("the lease is gone", func() bool { return c.leases[2].Counts().Leases == 0 })
	if got := c.leases[2].Counts().Expired; got != 1 {
		t.Errorf("the leader of its range counts %d expired leases, want 1", got)
	}
}

// proposes reports whether a message proposes a command for which match returns true.
func proposes(m routertest.Message, match func(*kvpb.Command) bool) bool {
	return slices.ContainsFunc(m.Requests, func(q *kvpb.Request) bool {
		cmd := &kvpb.Command{}
		return q.Kind == kvpb.RequestKind_REQUEST_KIND_PROPOSE && proto.Unmarshal(q.Body, cmd) == nil && match(cmd)
	})
}

// An expired lease is ending as long as any of its keys can be read, and no client is told earlier that it is gone. It
// delays no other lease, and one query at a time serves all clients that wait for its end.
func TestKeepAliveIsAnsweredWhenTheKeysAreGone(t *testing.T) {
	const waiters = 50
	c := newCluster(t, 3, 3)
	expired, alive := anchoredIn(1, 9), anchoredIn(1, 10)
	c.grant(expired, base.LeaseMinTTL)
	c.grant(alive, 60)
	for _, key := range []string{"0a", "1a", "2a"} {
		must(t, c.put(1, key, expired))
	}
	var holding atomic.Bool
	holding.Store(true)
	ending := make(chan struct{})
	var once sync.Once
	c.Intercept(func(m routertest.Message) routertest.Fate { // the other ranges keep their keys
		if !holding.Load() || !proposes(m, func(cmd *kvpb.Command) bool { return cmd.GetTxnPrepare() != nil }) {
			return routertest.Deliver
		}
		once.Do(func() { close(ending) })
		return routertest.Break
	})
	<-ending
	kept, err := c.keepAlive(1, expired, alive)
	if err != nil || !kept[0].Ending || kept[0].TTL != 0 || kept[1].Ending || kept[1].TTL != 60 {
		t.Fatalf("KeepAlive() = %+v, %v; want the first lease ending, and 60 s for the second", kept, err)
	}
	if got := c.keys(); len(got) != 3 {
		t.Fatalf("keys of the ending lease = %s, want all three", got)
	}
	short, cancel := context.WithTimeout(c.Context(), lease.LeaseAwait/2)
	defer cancel()
	if kept, err := c.leases[1].AwaitEnd(short, sharded, expired); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("AwaitEnd() with a short timeout = %+v, %v; want %v", kept, err, context.DeadlineExceeded)
	}
	queries := c.Calls("QueryLeases")
	var wg sync.WaitGroup
	for i := range waiters {
		wg.Go(func() {
			// Node 2 leads the range of this lease.
			kept, err := c.leases[base.NodeID(1+2*(i%2))].AwaitEnd(c.Context(), sharded, expired)
			if err != nil || kept.TTL != 0 || kept.Ending {
				t.Errorf("AwaitEnd() = %+v, %v; want the end", kept, err)
			}
			if got := c.keys(); holding.Load() || len(got) != 0 {
				t.Errorf("keys after the end was reported = %s, want none", got)
			}
		})
	}
	began := time.Now()
	<-time.NewTimer(2 * lease.LeaseAwait).C // meanwhile no client may be told that the lease is gone
	if got, limit := c.Calls("QueryLeases")-queries, 2*int(2+time.Since(began)/lease.LeaseAwait); got > limit {
		t.Errorf("two nodes sent %d queries, want at most %d", got, limit)
	}
	holding.Store(false)
	wg.Wait()
	for id, l := range c.leases {
		c.Until("no query is pending on "+id.String(), func() bool { return l.KeepAliveQueues() == 0 })
	}
}

// If a node crashes between any two steps of a revocation, the leader of the lease's range completes it. No key of the
// lease remains, and none can be written.
func TestRevocationIsCompletedAfterCrash(t *testing.T) {
	for step := range 5 {
		t.Run(fmt.Sprint(step), func(t *testing.T) {
			t.Parallel() // each waits for lessor.RemoteRevokeTimeout
			c := newCluster(t, 3, 3)
			id := anchoredIn(1, 9)
			if got := string(eval.LeaseAnchor(id)[:1]); got != "1" {
				t.Fatalf("the lease is anchored in the range of %s, want 1", got)
			}
			c.grant(id, 3600)
			for _, key := range []string{"0a", "1a", "2a"} {
				must(t, c.put(1, key, id))
			}
			revoker, crash := context.WithCancel(c.Context())
			defer crash()
			var steps atomic.Int64
			c.Intercept(func(m routertest.Message) routertest.Fate {
				if m.From != 3 || !proposes(m, func(cmd *kvpb.Command) bool {
					return cmd.GetLeaseRevoke() != nil || cmd.GetTxnPrepare() != nil
				}) {
					return routertest.Deliver
				}
				if steps.Add(1) != int64(step+1) {
					return routertest.Deliver
				}
				crash()
				return routertest.Lose
			})
			_, err := c.leases[3].Revoke(revoker, sharded, id, nil /* writable */)
			if step == 0 {
				if err == nil {
					t.Error("Revoke() succeeded although its first step was lost")
				}
				if got := c.keys(); len(got) != 3 {
					t.Errorf("keys = %s, want all three", got)
				}
				return
			}
			c.Until("the keys are deleted", func() bool { return len(c.keys()) == 0 })
			for _, key := range []string{"0b", "1b", "2b"} {
				if err := c.put(2, key, id); !lease.IsNotFound(err) {
					t.Errorf("put of %s with the revoked lease = %v, want lease not found", key, err)
				}
			}
		})
	}
}

// A transaction needs only the leases of the branch that it takes.
func TestTransactionNeedsLeasesOfItsBranch(t *testing.T) {
	c := newCluster(t, 3, 4)
	granted, missing := anchoredIn(1, 7), anchoredIn(0, 8)
	c.grant(granted, 60)
	txn := func(success, failure int64) error {
		return c.txn(3, "3a", &pb.TxnRequest{
			Success: []*pb.RequestOp{putOp("3a", success)},
			Failure: []*pb.RequestOp{putOp("3a", failure)},
		})
	}
	if err := txn(missing, granted); !lease.IsNotFound(err) {
		t.Errorf("a transaction whose branch uses a missing lease = %v, want lease not found", err)
	}
	if err := txn(granted, missing); err != nil {
		t.Errorf("a transaction whose other branch uses a missing lease = %v", err)
	}
}

func TestLeasesAreListedByExpiry(t *testing.T) {
	c := newCluster(t, 3, 2)
	var ids []int64
	for i, ttl := range []int64{500, 100, 400, 200, 300, 600} {
		ids = append(ids, anchoredIn(byte(i%2), int64(i)))
		c.grant(ids[i], ttl)
	}
	want := []int64{ids[1], ids[3], ids[4], ids[2], ids[0], ids[5]}
	if got, _, err := c.leases[3].List(c.Context(), sharded); err != nil || !slices.Equal(got, want) {
		t.Errorf("List() = %v, %v; want %v", got, err, want)
	}
}

// Callers repeat a write after IsNotFound, so it must be false if the write may have taken effect.
func TestNotFoundExcludesAmbiguousErrors(t *testing.T) {
	err := fmt.Errorf("put: %w", rpctypes.ErrGRPCLeaseNotFound)
	if !lease.IsNotFound(err) {
		t.Errorf("NotFound(%v) = false, want true", err)
	}
	if err = (&base.Ambiguous{Cause: err}); lease.IsNotFound(err) {
		t.Errorf("NotFound(%v) = true, want false", err)
	}
}
