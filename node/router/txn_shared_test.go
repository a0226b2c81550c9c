package router_test

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
)

// crowd is a cluster on a simulated clock whose ranges are never without intents. The ranges of "0", "1" and "2" are on
// nodes 1 to 3. Each further node coordinates one transaction after the other, on its own keys in all ranges.
type crowd struct {
	*routertest.Cluster
	t         *testing.T
	committed atomic.Int64
}

const crowdSize = 8

func withCrowd(t *testing.T, delay time.Duration, test func(*crowd)) {
	synctest.Test(t, func(t *testing.T) {
		c := &crowd{Cluster: routertest.New(t, 3+crowdSize, nil), t: t}
		bounds := [][]byte{nil, []byte("1"), []byte("2"), nil}
		for i := range 3 {
			d := routertest.RangeOn(base.RangeDefault, 1, 1, 2, 3)
			d.RangeId, d.KeyspaceId = uint64(routertest.ShardedRange)+uint64(i), uint64(sharded)
			d.Start, d.End = bounds[i], bounds[i+1]
			c.AddRange(d)
		}
		c.Until("all ranges have leaders", func() bool {
			_, err := c.Nodes[1].Range(c.Context(), sharded, all)
			return err == nil
		})
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if m.From > 3 && len(commandsOf(m)) > 0 { // the delays differ, so the coordinators do not move in step
				<-time.After(delay + delay*time.Duration(m.From)/11)
			}
			return routertest.Deliver
		})
		var wg sync.WaitGroup
		var stopped atomic.Bool
		defer wg.Wait()
		defer stopped.Store(true)
		for i := range crowdSize {
			req := putAll("x", fmt.Sprint("0k", i), fmt.Sprint("1k", i), fmt.Sprint("2k", i))
			wg.Go(func() {
				for time.Sleep(delay * time.Duration(i)); !stopped.Load(); c.committed.Add(1) {
					if _, err := transact(c.Context(), c.Nodes[base.NodeID(4+i)], req); err != nil {
						t.Errorf("transaction of client %d: %v", i, err)
						return
					}
				}
			})
		}
		c.awaitCommits(2 * crowdSize)
		test(c)
	})
}

func (c *crowd) awaitCommits(n int64) {
	n += c.committed.Load()
	c.Until("more transactions have committed", func() bool { return c.committed.Load() >= n })
}

func (c *crowd) descriptor(key string) *metapb.RangeDescriptor {
	d, err := c.Nodes[1].Descriptor(c.Context(), sharded, []byte(key))
	must(c.t, err)
	return d
}

// passes checks that a request succeeds before each client of the crowd has committed a few more transactions.
func (c *crowd) passes(what string, request func() error) {
	// A read may wait for StarvedAfter intents at a follower and again at the leader, and then for the remaining ones.
	const limit = (2*store.StarvedAfter + 1) * crowdSize
	c.awaitCommits(3 * crowdSize)
	before := c.committed.Load()
	err := request()
	overtaken := c.committed.Load() - before
	c.t.Logf("%s: after %d transactions", what, overtaken)
	if err != nil || overtaken > limit {
		c.t.Fatalf("%s: got error %v after %d transactions, want success within %d", what, err, overtaken, limit)
	}
}

func (c *crowd) write(key string, cmd *kvpb.Command) func() error {
	return func() error {
		_, err := c.Nodes[1].Write(c.Context(), sharded, []byte(key), cmd)
		return err
	}
}

func (c *crowd) read(node base.NodeID, req *pb.RangeRequest) func() error {
	return func() error {
		_, err := c.Nodes[node].Range(c.Context(), sharded, req)
		return err
	}
}

// No transaction finds a range busy, so none falls back to locking in key order.
func TestTxnsWithoutConflictsShareRanges(t *testing.T) {
	withCrowd(t, 2*time.Millisecond, func(c *crowd) {
		most := 0
		c.Until("100 transactions have committed", func() bool {
			intents := c.Nodes[1].Store.View(routertest.ShardedRange + 1).Intents
			for _, in := range intents {
				if in.Prepare.Mode != kvpb.PrepareMode_PREPARE_MODE_SHARED {
					c.t.Fatalf("got an intent in mode %v, want only first attempts", in.Prepare.Mode)
				}
			}
			most = max(most, len(intents))
			return c.committed.Load() >= 100
		})
		if most < crowdSize/2 {
			c.t.Errorf("the range had at most %d intents, want at least %d", most, crowdSize/2)
		}
	})
}

func TestTxnsStarveNoRequest(t *testing.T) {
	// With the longer delay, an intent lasts longer than a request may wait at a follower.
	for _, delay := range []time.Duration{2 * time.Millisecond, 70 * time.Millisecond} {
		t.Run(delay.String(), func(t *testing.T) { withCrowd(t, delay, passCrowd) })
	}
}

// The intents last so long that a request that backs off between attempts often misses the end of the last one.
func TestStarvedRequestGetsDrainedRange(t *testing.T) {
	withCrowd(t, 80*time.Millisecond, func(c *crowd) {
		for revision := range int64(24) {
			c.awaitCommits(crowdSize + revision%crowdSize)
			compaction := routertest.Encode(&pb.CompactionRequest{Revision: 2 + revision})
			before := c.committed.Load()
			must(c.t, c.write("1", &kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: compaction}})())
			// Each client may finish one transaction, and have the next one admitted before the range closes.
			if overtaken := c.committed.Load() - before; overtaken > 2*crowdSize {
				c.t.Fatalf("got %d commits before the compaction, want at most %d", overtaken, 2*crowdSize)
			}
		}
	})
}

func passCrowd(c *crowd) {
	deletion := func(key, end string) *kvpb.Command {
		req := &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}
		return &kvpb.Command{Body: &kvpb.Command_DeleteRange{DeleteRange: routertest.Encode(req)}}
	}
	c.passes("read of all ranges", c.read(1, all))
	for node := base.NodeID(1); node <= 3; node++ {
		c.passes("read of one range at "+node.String(),
			c.read(node, &pb.RangeRequest{Key: []byte("1"), RangeEnd: []byte("1z")}))
	}
	c.passes("deletion in all ranges", c.write("0", deletion("0", "3")))
	c.passes("deletion in one range", c.write("1", deletion("1", "1z")))
	c.passes("put of a locked key", c.write("1k0", routertest.Put("1k0", "y")))
	c.passes("put of a free key", c.write("1free", routertest.Put("1free", "y")))
	large := routertest.Encode(putAll(strings.Repeat("x", 200<<10), "0large", "1large"))
	c.passes("transaction too large to share", c.write("0large", &kvpb.Command{Body: &kvpb.Command_Txn{Txn: large}}))
	c.passes("compaction", c.write("1", &kvpb.Command{
		Body: &kvpb.Command_Compaction{Compaction: routertest.Encode(&pb.CompactionRequest{Revision: 2})},
	}))
	split, err := apply.Split(c.descriptor("1"), []byte("1z"), routertest.ShardedRange+3)
	must(c.t, err)
	c.passes("split", c.write("1", split))
	c.Publish(c.descriptor("1"), c.descriptor("1z"))
	c.passes("merge into a busy range", c.merge("1", "1z"))
	c.passes("merge of two busy ranges", c.merge("1", "2"))
	c.awaitCommits(crowdSize)
}

func (c *crowd) merge(leftKey, rightKey string) func() error {
	return func() error {
		left, right := c.descriptor(leftKey), c.descriptor(rightKey)
		resp, err := c.Nodes[1].Write(c.Context(), sharded, right.Start, &kvpb.Command{
			Body: &kvpb.Command_Freeze{Freeze: &kvpb.Freeze{ExpectedGeneration: right.Generation, Left: left}},
		})
		if err != nil {
			return err
		}
		merge := &kvpb.Merge{ExpectedGeneration: left.Generation, Right: resp.(*kvpb.FreezeResponse).Right}
		for node := base.NodeID(1); node <= 3; node++ {
			c.Until("the replica is frozen", func() bool {
				return c.Nodes[node].Store.View(base.RangeID(right.RangeId)).AppliedIndex >= merge.Right.AppliedIndex
			})
		}
		if err := c.write(leftKey, &kvpb.Command{Body: &kvpb.Command_Merge{Merge: merge}})(); err != nil {
			return err
		}
		merged := c.descriptor(leftKey)
		c.Publish(merged)
		return c.write(leftKey, &kvpb.Command{
			Body: &kvpb.Command_Subsumed{Subsumed: &kvpb.Subsumed{ExpectedGeneration: merged.Generation}},
		})()
	}
}
