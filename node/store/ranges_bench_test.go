package store

import (
	"fmt"
	"maps"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// steppedCluster is three stepped stores on Pebble, whose frames arrive at once. It measures the cost of ranges without
// gRPC, goroutine switches and syncs.
type steppedCluster struct {
	tb       testing.TB
	now      base.Instant
	stores   [3]*Store
	hands    [3]*Stepped
	support  [3]base.Instant
	wire     []handFrame
	leaders  map[base.RangeID]int
	messages int
	stalled  bool        // the loops do not run
	down     base.NodeID // this node neither runs nor receives frames
}

type handFrame struct {
	from, to base.NodeID
	class    transport.Class
	frame    []byte
}

type steppedTransport struct {
	simTransport
	cluster *steppedCluster
	self    base.NodeID
}

func (t steppedTransport) Send(to base.NodeID, class transport.Class, frame []byte) error {
	t.cluster.wire = append(t.cluster.wire, handFrame{t.self, to, class, frame})
	return nil
}

func newSteppedCluster(b testing.TB, ranges int) *steppedCluster {
	c := &steppedCluster{tb: b, now: 1, leaders: map[base.RangeID]int{}}
	for i := range c.stores {
		eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: b.TempDir()})
		must(b, err)
		batch := eng.NewBatch()
		for id := range ranges {
			must(b, WriteReplica(batch, singleKeyDescriptor(id), base.ReplicaID(i+1)))
		}
		must(b, commitSync(batch))
		c.stores[i], err = New(Config{
			Engine:      eng,
			Node:        base.NodeID(i + 1),
			Incarnation: 1,
			Loops:       1,
			Seed:        uint64(i),
			Clock:       func() base.Instant { return c.now },
			OnFatal:     func(err error) { b.Error(err) },
		})
		must(b, err)
		c.stores[i].Observe(Observers{Replicas: []ReplicaObserver{onReplicaChanged(func(ch raftgroup.StateChange) {
			if ch.Role == raftgroup.Leader {
				c.leaders[ch.Range] = i
			}
		})}})
		c.hands[i], err = c.stores[i].StartStepped(steppedTransport{cluster: c, self: base.NodeID(i + 1)})
		must(b, err)
		b.Cleanup(func() {
			c.hands[i].Stop()
			must(b, eng.Close())
		})
	}
	for limit := c.now.Add(time.Minute); len(c.leaders) < ranges; c.turn() {
		if c.now > limit {
			b.Fatalf("got leaders for %d of %d ranges within a minute", len(c.leaders), ranges)
		}
	}
	for limit := c.now.Add(2 * time.Second); c.now < limit; c.turn() {
	}
	return c
}

const handSpace = 70

func handKey(id int) []byte { return fmt.Appendf(nil, "key%06d", id) }

func encodePut(b testing.TB, key []byte) []byte {
	put, err := proto.Marshal(&pb.PutRequest{Key: key, Value: make([]byte, 128)})
	must(b, err)
	cmd, err := proto.Marshal(&kvpb.Command{Body: &kvpb.Command_Put{Put: put}})
	must(b, err)
	return cmd
}

// singleKeyDescriptor returns a range for a single key.
func singleKeyDescriptor(id int) *metapb.RangeDescriptor {
	d := simDescriptor(1000 + base.RangeID(id))
	d.KeyspaceId, d.Start, d.End = handSpace, handKey(id), handKey(id+1)
	return d
}

// turn runs each node for a millisecond.
func (c *steppedCluster) turn() {
	c.now = c.now.Add(time.Millisecond)
	for i, h := range c.hands {
		if base.NodeID(i+1) == c.down {
			continue
		}
		if h.SupportDue() || c.support[i] <= c.now {
			c.support[i] = h.Support()
		}
		if !c.stalled && h.Due(c.now) {
			_, err := h.Pass(func(eff *raftgroup.Effects) { c.messages += len(eff.Messages) })
			must(c.tb, err)
		}
		for _, y := range h.TakeSyncs() {
			must(c.tb, h.CompleteSync(y))
		}
		h.Apply()
	}
	wire := c.wire
	c.wire = nil
	for _, f := range wire {
		if f.to == c.down {
			continue
		}
		if f.class == transport.Support {
			must(c.tb, c.stores[f.to-1].HandleSupport(f.from, f.frame))
		} else {
			must(c.tb, c.stores[f.to-1].HandleRaft(f.from, f.frame))
		}
	}
}

// puts sends n puts in total from 64 clients to random ranges, at a rate that three nodes on two cores can serve.
func (c *steppedCluster) puts(n, ranges int) {
	const clients = 64
	const every = 14 * time.Millisecond // the time for 64 puts
	rand := base.NewRand(1)
	for done := 0; done < n; done += clients {
		left, until := clients, c.now.Add(every)
		for range clients {
			at := int(rand.Int63n(int64(ranges)))
			id := 1000 + base.RangeID(at)
			c.stores[c.leaders[id]].Enqueue(raftgroup.Proposal{Range: id, Data: encodePut(c.tb, handKey(at))},
				base.Never, func(_ proto.Message, err error) {
					must(c.tb, err)
					left--
				})
		}
		for left > 0 || c.now < until {
			c.turn()
		}
	}
}

// BenchmarkPutsOverRanges measures the cost of a put on three nodes, with 64 concurrent puts to a number of ranges. The
// CPU time includes the background work of the engines.
func BenchmarkPutsOverRanges(b *testing.B) {
	for _, n := range []int{1, 10, 100, 1000} {
		b.Run(fmt.Sprintf("ranges=%d", n), func(b *testing.B) {
			c := newSteppedCluster(b, n)
			c.puts(6400, n)
			b.ReportAllocs()
			b.ResetTimer()
			began, messages := cpu(b), c.messages
			c.puts(b.N, n)
			b.ReportMetric(float64((cpu(b)-began).Microseconds())/float64(b.N), "cpu-µs/op")
			b.ReportMetric(float64(c.messages-messages)/float64(b.N), "messages/op")
		})
	}
}

// BenchmarkMassFailover measures the elections after the failure of a busy node, with 10,000 ranges. Each message keeps
// the loops busy for a fixed time, so the results are exact, and show what late messages do. Run it with -benchtime 1x.
func BenchmarkMassFailover(b *testing.B) {
	const ranges, messageCost = 10_000, 25 * time.Microsecond
	c := newSteppedCluster(b, ranges)
	victim := c.leaders[1000]
	c.stores[victim].SetInUse(true)
	for limit := c.now.Add(time.Second); c.now < limit; c.turn() {
	}
	maps.DeleteFunc(c.leaders, func(_ base.RangeID, node int) bool { return node == victim })
	lost, began, messages, first := ranges-len(c.leaders), c.now, c.messages, c.now
	for c.down = base.NodeID(victim + 1); len(c.leaders) < ranges; {
		if c.now.Sub(began) > 20*time.Second {
			b.Fatalf("got leaders for %d ranges after 20 s", len(c.leaders))
		}
		sent := c.messages
		c.turn()
		c.stalled = true
		for limit := c.now.Add(messageCost * time.Duration(c.messages-sent)); c.now < limit; c.turn() {
		}
		c.stalled = false
		if _, led := c.leaders[1000]; !led {
			first = c.now
		}
	}
	b.ReportMetric(first.Sub(began).Seconds(), "s/first")
	b.ReportMetric(c.now.Sub(began).Seconds(), "s/all")
	b.ReportMetric(float64(c.messages-messages)/float64(lost), "messages/election")
}

func cpu(b *testing.B) time.Duration {
	var u syscall.Rusage
	must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
