package router_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/raftgroup"
)

// The tests in this file run on a simulated clock, so their times do not depend on the machine.

// newSlowCluster returns a cluster with the ranges of the keys "0", "1", … on nodes 1 and 2. Nodes 3 and 4 have no
// range.
func newSlowCluster(t *testing.T, ranges int) (c *routertest.Cluster, keys []string) {
	c = routertest.New(t, 4, nil)
	for i := range ranges {
		d := &metapb.RangeDescriptor{
			RangeId:       uint64(routertest.ShardedRange) + uint64(i),
			KeyspaceId:    uint64(sharded),
			Generation:    1,
			NextReplicaId: 2,
		}
		d.Replicas = []*metapb.Replica{
			{ReplicaId: 1, NodeId: uint64(1 + i%2), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		}
		if i > 0 {
			d.Start = []byte{'0' + byte(i)}
		}
		if i < ranges-1 {
			d.End = []byte{'1' + byte(i)}
		}
		c.AddRange(d)
		keys = append(keys, string('0'+rune(i)))
	}
	return c, keys
}

// delayCommands delays the commands of nodes 3 and 4. The function that it returns counts the attempts of the
// transaction that puts a value.
func delayCommands(c *routertest.Cluster, delay time.Duration) (attempts func(value string) int) {
	var values sync.Map // by attempt
	c.Intercept(func(m routertest.Message) routertest.Fate {
		cmds := commandsOf(m)
		for _, cmd := range cmds {
			p, part := cmd.GetTxnPrepare(), new(pb.TxnRequest)
			if p.GetPart() != nil && proto.Unmarshal(p.Part, part) == nil {
				at := slices.IndexFunc(part.Success, func(op *pb.RequestOp) bool { return op.Request != nil })
				values.Store([2]uint64{p.Id.Node, p.Id.Seq}, string(part.Success[at].GetRequestPut().Value))
			}
		}
		if m.From > 2 && len(cmds) > 0 {
			<-time.After(delay)
		}
		return routertest.Deliver
	})
	return func(value string) (n int) {
		for _, v := range values.Range {
			if v == value {
				n++
			}
		}
		return n
	}
}

// A request takes so long that each write barrier has expired before the reader can use it.
func TestReadOfSeveralRangesOverSlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newSlowCluster(t, 2)
		put(t, c, c.Nodes[1], sharded, keys[0], "x")
		isRaise := func(q *kvpb.Request) bool { return q.Kind == kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES }
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if slices.ContainsFunc(m.Requests, isRaise) {
				<-time.After(raftgroup.BarrierDuration + time.Millisecond)
			}
			return routertest.Deliver
		})
		resp, err := c.Nodes[3].Range(c.Context(), sharded, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		if len(resp.GetKvs()) != 1 {
			t.Errorf("got %v, error %v; want one key", resp, err)
		}
	})
}

// Under contention a transaction holds its first ranges for longer than txn.IntentTimeout. Recovery must not abort it
// for that, and it must keep its place in each queue.
func TestSlowContendedTxnsSucceed(t *testing.T) {
	const clients, each = 16, 3
	for _, test := range []struct {
		touched, ranges int
		delay, longest  time.Duration
	}{
		{16, 16, 50 * time.Millisecond, 5 * time.Second}, // 15 others are ahead, and each takes three to five commands
		{16, 64, 10 * time.Millisecond, 20 * time.Second},
	} {
		t.Run(fmt.Sprintf("%d of %d ranges", test.touched, test.ranges), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, keys := newSlowCluster(t, test.ranges)
				attempts := delayCommands(c, test.delay)
				var wg sync.WaitGroup
				for i := range clients {
					wg.Go(func() {
						random, keys := rand.New(rand.NewPCG(1, uint64(i))), slices.Clone(keys)
						for n := range each {
							random.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
							value, began := fmt.Sprint(i, n), time.Now()
							_, err := transact(c.Context(), c.Nodes[base.NodeID(3+i%2)],
								putAll(value, keys[:test.touched]...))
							if took, tried := time.Since(began), attempts(value); err != nil ||
								took > test.longest || tried > 2 {
								t.Errorf("got %v after %s and %d attempts; want success within %s and 2 attempts",
									err, took, tried, test.longest)
							}
						}
					})
				}
				wg.Wait()
			})
		})
	}
}

// The transactions of a failed node that wait for their turn do not lock the range one after the other.
func TestQueueOfFailedCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newSlowCluster(t, 2)
		values(t, c, c.Nodes[3]) // both ranges have leaders
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if m.From == 3 && m.Requests == nil || m.To == 3 && m.Responses != nil {
				return routertest.Lose
			}
			return routertest.Deliver
		})
		ctx := c.Context()
		for range 8 {
			go func() { _, _ = transact(ctx, c.Nodes[3], putAll("x", keys...)) }() // ends with its node
		}
		synctest.Wait()
		began := time.Now()
		_, err := transact(ctx, c.Nodes[4], putAll("y", keys...))
		if took := time.Since(began); err != nil || took < txn.IntentTimeout || took >= time.Second {
			t.Errorf("got %v after %s, want success after one recovery, within a second", err, took)
		}
	})
}

// A transaction that waits for a silent range does not keep the other ranges locked. It succeeds when the range is
// back, and leaves nothing behind.
func TestTxnWithSilentRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, coordinator := newTxnCluster(t)
		values(t, c, coordinator) // all ranges have leaders
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if m.From == 3 {
				return routertest.Lose
			}
			return routertest.Deliver
		})
		ended := make(chan error, 1)
		go func() {
			_, err := transact(c.Context(), coordinator, putAll("x", "0a", "2a"))
			ended <- err
		}()
		synctest.Wait()
		began := time.Now()
		put(t, c, c.Nodes[1], sharded, "0a", "y")
		if took := time.Since(began); took < txn.IntentTimeout || took > 2*router.PingTimeout {
			t.Errorf("a put of a locked key took %s, want %s to %s", took, txn.IntentTimeout, 2*router.PingTimeout)
		}
		c.Intercept(nil)
		must(t, <-ended)
		if got := values(t, c, coordinator); got != "xx" {
			t.Errorf("values = %q, want those of the transaction", got)
		}
		awaitFinished(c)
	})
}

// A transaction with a range that has no leader certainly fails, and says so before its client gives up.
func TestTxnWithUnreachableRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, coordinator := newTxnCluster(t)
		c.Disconnect(3)
		began := time.Now()
		_, err := transact(c.Context(), coordinator, putAll("x", "0a", "2a"))
		if _, ok := errors.AsType[*base.NotLeader](err); !ok || isAmbiguous(err) ||
			time.Since(began) >= base.RequestTimeout {
			t.Errorf("got %v after %s, want a certain *base.NotLeader within %s",
				err, time.Since(began), base.RequestTimeout)
		}
		awaitFinished(c)
	})
}

// The coordinator falls silent before each of its seven commands. The ranges then finish the transaction alone, within
// a second, and all in the same way.
func TestCoordinatorFailsAtEveryStep(t *testing.T) {
	for step := range 7 {
		t.Run(strconv.Itoa(step), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { failCoordinator(t, int64(step)) })
		})
	}
}

func failCoordinator(t *testing.T, step int64) {
	c, coordinator := newTxnCluster(t)
	values(t, c, coordinator) // all ranges have leaders, so no command is repeated
	var sent atomic.Int64
	var committed atomic.Bool
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.From != coordinator.ID {
			return routertest.Deliver
		}
		cmds := commandsOf(m)
		if sent.Add(int64(len(cmds))) > step {
			return routertest.Lose
		}
		for _, cmd := range cmds {
			committed.CompareAndSwap(false, cmd.GetTxnResolve().GetOthers() != nil)
		}
		return routertest.Deliver
	})
	go func() { _, _ = transact(c.Context(), coordinator, putAll("x", "0a", "1a", "2a")) }() // ends with its node
	c.Until("the coordinator is silent", func() bool { return sent.Load() > step })
	time.Sleep(time.Second)
	synctest.Wait()
	if intents, _ := unfinished(c); intents > 0 {
		t.Errorf("%d ranges are locked after a second", intents)
	}
	if got, want := values(t, c, c.Nodes[1]), map[bool]string{true: "xxx"}[committed.Load()]; got != want {
		t.Errorf("values = %q, want %q", got, want)
	}
	awaitFinished(c)
}
