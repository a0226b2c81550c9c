package router_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/transport"
)

// counter is a key that one goroutine increments by compare-and-set.
type counter struct {
	key       string
	value     int
	unsettled bool // an ambiguous increment of value may still take effect
	ambiguous int  // number of ambiguous increments
}

// increment writes the next value if the key still has the counter's current value.
func (k *counter) increment(ctx context.Context, n *routertest.Node) error {
	next := k.value + 1
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key:         []byte(k.key),
			Target:      pb.Compare_VALUE,
			TargetUnion: &pb.Compare_Value{Value: []byte(strconv.Itoa(k.value))},
		}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte(k.key), Value: []byte(strconv.Itoa(next))},
		}}},
	}
	m, err := n.Write(ctx, sharded, []byte(k.key), &kvpb.Command{Body: &kvpb.Command_Txn{Txn: routertest.Encode(txn)}})
	var ambiguous *base.Ambiguous
	switch {
	case errors.As(err, &ambiguous):
		k.ambiguous++
		k.unsettled = true
		return nil
	case err != nil:
		return fmt.Errorf("incrementing %s: %w", k.key, err)
	case !m.(*pb.TxnResponse).Succeeded && !k.unsettled:
		return fmt.Errorf("%s is not %d: the write was applied twice, or an earlier one was lost", k.key, k.value)
	}
	// Either this increment or an earlier ambiguous one has taken effect, and the other can no longer succeed.
	k.value, k.unsettled = next, false
	return nil
}

// check reads the key.
func (k *counter) check(ctx context.Context, n *routertest.Node) error {
	raw, err := n.Get(ctx, sharded, k.key)
	if err != nil {
		return fmt.Errorf("reading %s: %w", k.key, err)
	}
	switch {
	case raw == strconv.Itoa(k.value):
	case raw == strconv.Itoa(k.value+1) && k.unsettled:
		k.value, k.unsettled = k.value+1, false
	default:
		return fmt.Errorf("%s = %q, want %d (unsettled: %t)", k.key, raw, k.value, k.unsettled)
	}
	return nil
}

// The stream of requests breaks at every message, before or after it is delivered, while clients write and read. Every
// acknowledged write is there, no write is applied twice, and all reads succeed.
func TestStreamBreaksAtEveryMessage(t *testing.T) {
	const clients, steps = 3, 4
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	n := c.Nodes[2]
	counters := make([]*counter, clients)
	for i := range counters {
		counters[i] = &counter{key: fmt.Sprint("k", i)}
		put(t, c, n, sharded, counters[i].key, "0")
	}
	runWithBreak := func(fate routertest.Fate, to base.NodeID, at int) (broken bool) {
		var messages atomic.Int64
		c.Intercept(func(m routertest.Message) routertest.Fate {
			if m.To == to && messages.Add(1) == int64(at+1) {
				return fate
			}
			return routertest.Deliver
		})
		var wg sync.WaitGroup
		for _, k := range counters {
			wg.Go(func() {
				for range steps {
					if err := errors.Join(k.increment(c.Context(), n), k.check(c.Context(), n)); err != nil {
						t.Errorf("message %d to %s: %v", at, to, err)
						return
					}
				}
			})
		}
		wg.Wait()
		return messages.Load() > int64(at)
	}
	for _, how := range []struct {
		name string
		fate routertest.Fate
		to   base.NodeID
	}{
		{"before a request", routertest.Break, 1},
		{"after a request", routertest.DeliverThenBreak, 1},
		{"before a response", routertest.Break, 2},
		{"after a response", routertest.DeliverThenBreak, 2},
	} {
		t.Run(how.name, func(t *testing.T) {
			// Whether another write is in flight when a response arrives depends on the scheduler.
			before := sumAmbiguous(counters)
			for pass := 0; sumAmbiguous(counters) == before; pass++ {
				if pass == 100 {
					t.Fatal("no write was ambiguous, so the test shows nothing")
				}
				at := 0
				for runWithBreak(how.fate, how.to, at) {
					at++
				}
				if at < steps {
					t.Fatalf("the stream broke at only %d messages", at)
				}
			}
		})
	}
}

func sumAmbiguous(counters []*counter) (sum int) {
	for _, k := range counters {
		sum += k.ambiguous
	}
	return sum
}

// newReplicated returns a cluster whose nodes 1, 2 and 3 have replicas of the only range of Sharded, and its leader.
// Node 4 has none.
func newReplicated(t *testing.T) (*routertest.Cluster, *routertest.Node) {
	t.Helper()
	c := routertest.New(t, 4, nil)
	d := &metapb.RangeDescriptor{
		RangeId:       uint64(routertest.ShardedRange),
		KeyspaceId:    uint64(sharded),
		Generation:    1,
		NextReplicaId: 4,
	}
	for id := uint64(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: id,
			NodeId:    id,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	c.AddRange(d)
	put(t, c, c.Nodes[4], sharded, "a", "0")
	var leader *routertest.Node
	c.Until("all replicas know the leader", func() bool {
		leaders := map[base.NodeID]bool{}
		for id := base.NodeID(1); id <= 3; id++ {
			st, _ := c.Nodes[id].Store.State(routertest.ShardedRange)
			leaders[st.LeaderNode], leader = true, c.Nodes[st.LeaderNode]
		}
		return len(leaders) == 1 && leader != nil
	})
	return c, leader
}

// No request fails when a node stops as planned, and no write becomes ambiguous: the node answers all writes that it
// has accepted, and the others are repeated at the next leader.
func TestPlannedStopFailsNoRequest(t *testing.T) {
	const clients = 8
	c, leader := newReplicated(t)
	n := c.Nodes[4]
	counters := make([]*counter, clients)
	var wg sync.WaitGroup
	stopped := make(chan struct{})
	for i := range counters {
		counters[i] = &counter{key: fmt.Sprint("k", i)}
		put(t, c, n, sharded, counters[i].key, "0")
	}
	for _, k := range counters {
		wg.Go(func() {
			for after := 0; after < 10; {
				if err := errors.Join(k.increment(c.Context(), n), k.check(c.Context(), n)); err != nil {
					t.Error(err)
					return
				}
				select {
				case <-stopped:
					after++
				default:
				}
			}
		})
	}
	c.Until("the leader has written", func() bool { return leader.Store.WriteLatency().Totals().Count > 100 })
	var delivered atomic.Bool
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.From == leader.ID && m.To == n.ID && m.Responses.GetClosing() {
			delivered.Store(true)
		}
		return routertest.Deliver
	})
	leader.Store.HandOver(c.Context())
	leader.Drain(c.Context())
	c.Until("the last frame has arrived", delivered.Load) // a real node waits for that in GracefulStop
	c.Stop(leader.ID)
	close(stopped)
	wg.Wait()
	if got := sumAmbiguous(counters); got != 0 {
		t.Errorf("%d writes were ambiguous, want 0", got)
	}
}

// A node that drains answers the writes that it has accepted, and then ends the stream with the ID of the last one. It
// accepts nothing in the meantime.
func TestDrainAnswersAcceptedWrites(t *testing.T) {
	c := routertest.New(t, 3, nil)
	c.Shard(1)
	barrier := blockRequest(1, "a")
	grant, err := c.Nodes[2].BlockWrites(c.Context(), sharded, barrier)
	must(t, err)
	s, err := c.Nodes[3].OpenRequests(c.Context(), 1)
	must(t, err)
	write := func(id uint64) {
		must(t, s.Send(routertest.Encode(&kvpb.RequestFrame{Requests: []*kvpb.Request{{
			Id:            id,
			RangeId:       uint64(routertest.ShardedRange),
			Kind:          propose,
			Body:          routertest.Encode(routertest.Put("a", fmt.Sprint(id))),
			TimeoutMicros: 5e6,
		}}})))
	}
	receive := func(s transport.Stream) *kvpb.ResponseFrame {
		t.Helper()
		raw, err := s.Recv()
		must(t, err)
		f := &kvpb.ResponseFrame{}
		must(t, proto.Unmarshal(raw, f))
		return f
	}
	write(1)
	must(t, s.Send(routertest.Encode(&kvpb.RequestFrame{Requests: []*kvpb.Request{{Id: 2, Kind: ping}}})))
	if f := receive(s); len(f.Responses) != 1 || f.Responses[0].Id != 2 {
		t.Fatalf("response to a ping = %v, want one with ID 2", f) // so the write was accepted
	}
	drained := make(chan struct{})
	go func() {
		defer close(drained)
		c.Nodes[1].Drain(c.Context())
	}()
	c.Until("the node drains", c.Nodes[1].Draining)
	late, err := c.Nodes[3].OpenRequests(c.Context(), 1)
	must(t, err)
	if f := receive(late); !f.Closing || f.LastId != 0 {
		t.Errorf("first frame of a new stream = %v, want it closing with last ID 0", f)
	}
	write(3)
	barrier.Grant = grant
	c.Nodes[2].UnblockWrites(barrier)
	f := receive(s)
	if len(f.Responses) != 1 || f.Responses[0].Id != 1 || f.Responses[0].Error != nil {
		t.Errorf("response to the write = %v, want success with ID 1", f)
	}
	if !f.Closing {
		f = receive(s)
	}
	if !f.Closing || f.LastId != 2 {
		t.Errorf("last frame = %v, want it closing with last ID 2", f)
	}
	<-drained
	if got, err := c.Nodes[1].Get(c.Context(), sharded, "a"); err != nil || got != "1" {
		t.Errorf("Get() = %q, %v; want the value of the accepted write, 1", got, err)
	}
}
