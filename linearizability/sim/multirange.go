package sim

import (
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/raftgroup"
)

// Multi-range reads: meta/txn decides the steps, and each of its requests is a separate call.

// errNoCoordinator answers a read that wants to choose its revision with a transaction.
var errNoCoordinator = errors.New("the simulator runs no transactions over several ranges")

// multiRange is the state of a call that belongs to a multi-range read.
type multiRange struct {
	read           *txn.Read            // set only in the client's own call
	part           bool                 // this call reads a part of the span
	barrier        *raftgroup.BarrierID // this call acquires a write barrier
	throughBarrier *raftgroup.BarrierID // this call bumps the revision of a range through its write barrier
	lastNode       base.NodeID          // node that the call was last sent to
	repeated       bool                 // this call was resent after its connection was lost
}

// startMultiRangeRead turns a call that failed because it spans several ranges into a multi-range read. It returns
// false, and leaves the call to its caller, unless the call is a plain read of a span.
func (g *gateway) startMultiRangeRead(c *call, several *base.SeveralRanges) bool {
	req, ok := c.req.(*pb.RangeRequest)
	if !ok || len(req.RangeEnd) == 0 || c.write || c.multi.barrier != nil {
		return false
	}
	if c.multi.part {
		g.end(c, nil, several)
		return true
	}
	g.nextID++
	c.multi.read = txn.NewRead(c.keyspace, req, raftgroup.BarrierID{
		Began: g.micros(),
		Node:  g.process.node.id,
		Seq:   uint64(g.process.node.incarnation)<<40 + g.nextID,
	})
	g.process.node.world.count("multi-range reads")
	g.advanceRead(c)
	return true
}

// advanceRead executes the next steps of a multi-range read.
func (g *gateway) advanceRead(c *call) {
	if c.ended {
		return
	}
	r := c.multi.read
	for _, a := range r.Next(func(key []byte) *metapb.RangeDescriptor { return g.cache.Find(c.keyspace, key) }) {
		g.execute(c, a)
	}
	if resp, err, done := r.Result(); done {
		g.finishRead(c, resp, err)
	}
}

func (g *gateway) finishRead(c *call, resp *pb.RangeResponse, err error) {
	if err != nil {
		g.process.node.world.count("multi-range reads failed")
		g.end(c, nil, err)
		return
	}
	g.end(c, resp, nil)
}

func (g *gateway) execute(c *call, a txn.ReadRequest) {
	if a.Kind == txn.Release {
		g.releaseBarrier(&a)
		return
	}
	answer := func(x txn.ReadResponse) {
		if x.Err != nil && a.Kind != txn.ReadPart {
			g.process.node.world.count("write barriers and revision bumps that failed")
		}
		c.multi.read.OnResponse(a, x)
		g.advanceRead(c)
	}
	s := &call{keyspace: c.keyspace, key: a.Key, deadline: c.deadline}
	s.done = func(m proto.Message, err error) {
		x := txn.ReadResponse{Err: err}
		switch m := m.(type) {
		case *kvpb.BlockWritesResponse:
			x.Grant = &txn.BarrierGrant{
				Node:       s.multi.lastNode,
				Descriptor: m.Descriptor_,
				Revision:   m.Revision,
				Locked:     m.Locked,
				Repeated:   s.multi.repeated,
			}
		case *pb.RangeResponse:
			x.Response = m
		}
		answer(x)
	}
	switch a.Kind {
	case txn.Block:
		s.multi.barrier = &a.ID
		g.process.later(g.process.node.requestDelay(), func() {
			if !c.ended {
				g.begin(s)
			}
		})
	case txn.BumpBlocked:
		s.multi.throughBarrier = &a.ID
		g.process.later(g.process.node.requestDelay(), func() { g.bumpThroughBarrier(s, &a) })
	case txn.BumpRevision:
		s.write, s.data = true, g.bumpCommand(&a)
		g.begin(s)
	case txn.ReadPart:
		s.req, s.multi.part = a.Request, true
		g.begin(s)
	case txn.Lock: // the read then tries write barriers again
		g.process.later(0, func() { answer(txn.ReadResponse{Err: errNoCoordinator}) })
	case txn.Pause:
		g.process.later(a.For, func() { answer(txn.ReadResponse{}) })
	}
}

// requestDelay draws the delay of one request of a multi-range read. The delay is usually microseconds. Until the
// faults end it is sometimes long, so that the write barriers on the other ranges are held for a long time.
func (n *node) requestDelay() time.Duration {
	if n.rand.Int63n(6) == 0 && !n.world.clientsStopped {
		return exponential(n.rand, 250*time.Millisecond)
	}
	return exponential(n.rand, 20*time.Microsecond)
}

func (g *gateway) bumpCommand(a *txn.ReadRequest) []byte {
	data, err := proto.Marshal(a.Command(g.micros() + eval.CeilingAhead))
	if err != nil {
		panic(err)
	}
	return data
}

// bumpThroughBarrier sends a revision bump to the node that granted the write barrier, without retries.
func (g *gateway) bumpThroughBarrier(s *call, a *txn.ReadRequest) {
	s.write, s.data = true, g.bumpCommand(a)
	g.setDeadline(s)
	id := base.RangeID(a.Grant.Descriptor.RangeId)
	done := func(m proto.Message, err error) { g.end(s, m, err) }
	if a.Grant.Node == g.process.node.id {
		g.serveLocal(id, s, s.deadline, done)
		return
	}
	g.forward(s, a.Grant.Node, id, done)
}

// releaseBarrier releases a write barrier. The message may be lost.
func (g *gateway) releaseBarrier(a *txn.ReadRequest) {
	p, w := g.process, g.process.node.world
	id := base.RangeID(a.Grant.Descriptor.RangeId)
	target := w.node(a.Grant.Node)
	if target == p.node {
		p.store.UnblockWrites(id, a.ID)
		return
	}
	w.net.send(p.node.index, target.index, classControl, messageBytes, func() {
		if q := target.process; q != nil {
			q.do(func() { q.store.UnblockWrites(id, a.ID) })
		}
	})
}

// abandonRead releases the write barriers of a multi-range read when it ends.
func (g *gateway) abandonRead(c *call) {
	if c.multi.read == nil {
		return
	}
	for _, a := range c.multi.read.Abandon() {
		g.releaseBarrier(&a)
	}
}
