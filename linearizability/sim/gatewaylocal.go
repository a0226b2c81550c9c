package sim

import (
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// This file has the part of the gateway that serves calls from the node's own replicas.

// serveLocal serves a call from this node's replica. It calls done after the store has returned.
func (g *gateway) serveLocal(id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error)) {
	p := g.process
	if p.store.View(id) == nil {
		var known []*metapb.RangeDescriptor
		if d := g.cache.ByID(id); d != nil {
			known = append(known, d)
		}
		done(nil, &base.RangeMoved{Range: id, Descriptors: known, Absent: true})
		return
	}
	if c.multi.barrier != nil {
		p.store.BlockWrites(id, *c.multi.barrier, c.keyspace, c.key, deadline, func(m proto.Message, err error) {
			p.callbacks = append(p.callbacks, func() { done(m, err) })
		})
		return
	}
	if c.write {
		p.store.Enqueue(raftgroup.Proposal{Range: id, Data: c.data, Barrier: c.multi.throughBarrier},
			deadline, func(m proto.Message, err error) {
				p.callbacks = append(p.callbacks, func() { done(m, err) })
			})
		return
	}
	if c.descriptor {
		g.readAtIndex(id, c, deadline, done)
		return
	}
	if r, ok := c.req.(*pb.RangeRequest); ok && r.Serializable {
		done(g.read(id, c.req))
		return
	}
	if lease, ok := p.store.Lease(id); ok && lease.CaughtUp() {
		g.readUnderLease(id, c, deadline, lease, done)
		return
	}
	g.readAtIndex(id, c, deadline, done)
}

// readUnderLease reads under a lease, like store.ReadLeased. Other events may run between its two checks of the lease.
func (g *gateway) readUnderLease(
	id base.RangeID, c *call, deadline base.Instant, lease store.Lease, done func(proto.Message, error),
) {
	p := g.process
	check := p.node.world.rules.beginReadCheck(p, id)
	p.later(p.node.descheduledFor(), func() {
		check()
		m, err := g.read(id, c.req)
		p.later(p.node.descheduledFor(), func() {
			if !lease.Valid() {
				p.node.world.count("leases lost during a read")
				g.readAtIndex(id, c, deadline, done)
				return
			}
			p.node.world.count("reads under a lease")
			done(m, err)
		})
	})
}

// descheduledFor draws the time for which a goroutine is descheduled between two steps of a read: usually microseconds,
// sometimes longer than a lease.
func (n *node) descheduledFor() time.Duration {
	// Long delays end with the faults, because the final requests must not time out.
	if longDelay := chance(n.rand, 20_000 /* perMillion */); longDelay && !n.world.clientsStopped {
		return exponential(n.rand, 400*time.Millisecond)
	}
	return exponential(n.rand, 20*time.Microsecond)
}

// readAtIndex serves a read after waiting for a read index.
func (g *gateway) readAtIndex(id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error)) {
	p := g.process
	check := p.node.world.rules.beginReadCheck(p, id)
	p.store.ReadIndex(id, deadline, func(_ proto.Message, err error) {
		p.callbacks = append(p.callbacks, func() {
			if err != nil {
				done(nil, err)
				return
			}
			check()
			if c.descriptor {
				done(g.descriptor(id, c))
				return
			}
			done(g.read(id, c.req))
		})
	})
}

// descriptor returns the range's own descriptor if it contains the key.
func (g *gateway) descriptor(id base.RangeID, c *call) (proto.Message, error) {
	v := g.process.store.View(id)
	switch {
	case v == nil:
		return nil, &base.RangeMoved{Range: id}
	case !desc.Contains(v.Descriptor, c.keyspace, c.key):
		return nil, &base.RangeMoved{Range: id, Descriptors: []*metapb.RangeDescriptor{v.Descriptor}}
	}
	return v.Descriptor, nil
}

// read evaluates a read on the current state of the local replica.
func (g *gateway) read(id base.RangeID, req proto.Message) (proto.Message, error) {
	if t, ok := req.(*pb.TxnRequest); ok {
		out := &pb.TxnResponse{}
		return out, g.process.store.Read(id, t, out)
	}
	out := &pb.RangeResponse{}
	return out, g.process.store.Read(id, req, out)
}
