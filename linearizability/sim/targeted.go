package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// Targeted faults create situations that random faults rarely reach, because several events must coincide in one range:
// a removal that would lose the quorum, or a replica change proposed by two drivers. Each was added because a planted
// bug had survived.

var targetedKinds = append([]kind{
	{"shrink", "F12", "shrink a range to two nodes, one of which is down, and later grow it again",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.At = between(r, 0, p.Length/3)
			f.Range, f.For, f.Amount = int(r.Int63n(16)), shrinkAfter+
				between(r, 2*time.Second, 5*time.Second), r.Int63n(2)
		}, shrink},
	{"step-again", "F12", "propose each completed replica change again, like a second driver",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.Range, f.For = int(r.Int63n(16)), between(r, 5*time.Second, 15*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			if in.w.sys == nil {
				in.scatter(in.w.ranges[f.Range%len(in.w.ranges)])
			}
			in.w.stepRepeats++
			return func() { in.w.stepRepeats-- }, true
		}},
	{"publish-late", "F12", "publish old range descriptors again, like a stalled leader",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.For = between(r, 5*time.Second, 15*time.Second)
		}, func(in *injector, _ *Fault) (func(), bool) {
			in.w.publishRepeats++
			return func() { in.w.publishRepeats-- }, true
		}},
}, mergeStepKinds...)

// drawTargeted adds targeted faults to a plan. It draws after the other faults, so that those do not depend on it.
func drawTargeted(r *base.Rand, p *Plan, only Only) {
	add := func(kind FaultKind, times int64) {
		k, _ := kindNamed(kind)
		for ; times > 0 && only.allows(k.Class); times-- {
			f := Fault{Kind: kind, At: between(r, p.Length/20, p.Length*2/3)}
			k.draw(r, p, &f)
			p.Faults = append(p.Faults, f)
		}
	}
	if len(p.Faults) == 0 {
		return // keep plans without faults
	}
	if !p.Allocator && r.Int63n(4) == 0 {
		add("shrink", 1)
	}
	if p.Nodes > 3 && r.Int63n(4) == 0 {
		add("step-again", 1)
	}
	if r.Int63n(4) == 0 {
		add("publish-late", 1)
	}
	if slices.ContainsFunc(p.Faults, func(f Fault) bool {
		return slices.ContainsFunc(mergeKinds, func(k kind) bool { return k.Kind == f.Kind })
	}) {
		for i := range mergeStepKinds {
			if r.Int63n(3) > 0 {
				add(mergeStepKinds[i].Kind, 1+r.Int63n(2))
			}
		}
	}
}

// shrinkAfter is the time that a node is down before a range is moved to that node and one other: long enough that
// every driver must consider it down.
const shrinkAfter = downNoticeTime + time.Second

// shrink stops a voter's node, and then moves the range to that node and the leader's. The third voter is needed for a
// quorum, so it must not be removed until the stopped node is back.
func shrink(in *injector, f *Fault) (func(), bool) {
	w := in.w
	r := w.ranges[f.Range%len(w.ranges)]
	l := w.leader(r)
	d := w.newest(r)
	voters := change.Voters(d)
	if l == nil || w.sys != nil || len(voters) != 3 || len(d.Replicas) != 3 || !slices.Contains(voters, l.id) {
		return nil, false
	}
	stays := slices.DeleteFunc(slices.Clone(voters), func(n base.NodeID) bool { return n == l.id })[f.Amount%2]
	down := w.node(stays)
	if down.process == nil {
		return nil, false
	}
	over := false
	down.crash(0)
	w.queue.put(w.now+shrinkAfter, func() {
		if l := w.leader(r); !over && !w.merged[r.id] && l != nil && l != down {
			w.count("ranges shrunk to two nodes")
			w.relocate(r, l.id, stays)
		}
	})
	back := func() {
		if !w.merged[r.id] {
			w.relocate(r, voters...)
		}
	}
	return func() {
		over = true
		restart(down)
		if in.healed {
			back()
			return
		}
		w.queue.put(w.now+3*time.Second, back) // after the removal of the third voter
	}, true
}

// requestAt creates a client that sends one request for the keyspace of a range to a node.
func (w *world) requestAt(r *rangeInfo, n *node, req proto.Message, done func(*linearizability.Op)) {
	for _, o := range w.ranges {
		if o.ks == r.ks && o.history != nil {
			w.extraClients++
			c := w.newClient(o, w.plan.Clients+minConcurrentClients+len(w.nodes)+w.extraClients)
			c.to = n.i
			c.do(req, false, done)
			return
		}
	}
}

// repeatStep proposes a completed replica change again, like a second driver. It must be refused, since its generation
// is old.
func (m *rangeController) repeatStep(r *rangeInfo, propose func(done func(error))) {
	w := m.p.n.w
	if w.stepRepeats == 0 {
		return
	}
	w.count("repeated replica changes")
	propose(func(err error) {
		var stale *base.StaleGeneration
		switch {
		case err == nil:
			w.violate("replica changes apply once", "%s applied a replica change of %s twice", m.p.n.id, r.id)
		case errors.As(err, &stale):
			w.count("repeated replica changes refused")
		}
	})
}

// publishRepeatDelay is the delay of a repeated publication. The range may have changed since the first one.
const publishRepeatDelay = 2 * time.Second

// onPublished records an acknowledged publication and, during a fault, repeats it later. It must not replace a newer
// entry.
func (m *rangeController) onPublished(c *call, d *metapb.RangeDescriptor) {
	w, key := m.p.n.w, string(c.key)
	w.indexGenerations[key] = max(w.indexGenerations[key], d.Generation)
	if w.publishRepeats == 0 {
		return
	}
	m.p.later(publishRepeatDelay, func() {
		known := w.indexGenerations[key]
		if known == d.Generation {
			return // nothing newer was published
		}
		again := &call{
			ks:       c.ks,
			key:      c.key,
			write:    true,
			data:     c.data,
			deadline: m.p.gateway.now().Add(base.RequestTimeout),
		}
		again.done = func(msg proto.Message, err error) {
			w.count("old descriptors republished")
			if resp, ok := msg.(*kvpb.PublishDescriptorResponse); ok && err == nil && resp.Stored {
				w.violate("index entries are not overwritten by older ones", "%s has replaced generation %d",
					desc.Format(d), known)
			}
		}
		m.p.gateway.begin(again)
	})
}
