package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// Targeted faults create situations that random faults rarely reach, because several events must coincide in one range:
// a removal that would lose the quorum, or a replica change proposed by two drivers (a driver is the node that carries
// out a change). Each of these faults catches a planted bug, in package mutants, that the random faults miss.

var targetedKinds = append([]kind{
	{"shrink", rangeClass, "shrink a range to two nodes, one of which is down, and later grow it again",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.At = between(r, 0, p.Length/3)
			f.Range = int(r.Int63n(16))
			f.For, f.Amount = shrinkAfter+between(r, 2*time.Second, 5*time.Second), r.Int63n(2)
		}, shrink},
	{"step-again", rangeClass, "propose each completed replica change again, like a second driver",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.Range, f.For = int(r.Int63n(16)), between(r, 5*time.Second, 15*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			in.moveToRandomNodes(in.world.ranges[f.Range%len(in.world.ranges)])
			in.world.stepRepeats++
			return func() { in.world.stepRepeats-- }, true
		}},
	{"publish-late", rangeClass, "publish old range descriptors again, like a stalled leader",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.For = between(r, 5*time.Second, 15*time.Second)
		}, func(in *injector, _ *Fault) (func(), bool) {
			in.world.publishRepeats++
			return func() { in.world.publishRepeats-- }, true
		}},
}, mergeStepKinds...)

// drawTargeted adds targeted faults to a plan. It runs after the general faults were drawn, so that it does not change
// their random numbers.
func drawTargeted(r *base.Rand, p *Plan, only Filter) {
	add := func(kind FaultKind, times int64) {
		k, _ := kindNamed(kind)
		for ; times > 0 && only.allows(k.Class); times-- {
			f := Fault{Kind: kind, At: between(r, p.Length/20, p.Length*2/3)}
			k.draw(r, p, &f)
			p.Faults = append(p.Faults, f)
		}
	}
	if len(p.Faults) == 0 {
		return // a fault-free plan stays fault-free
	}
	if r.Int63n(4) == 0 {
		add("shrink", 1)
	}
	if p.Nodes > 3 && r.Int63n(4) == 0 {
		add("step-again", 1)
	}
	if r.Int63n(4) == 0 {
		add("publish-late", 1)
	}
	hasMerges := slices.ContainsFunc(p.Faults, func(f Fault) bool {
		return slices.ContainsFunc(mergeKinds, func(k kind) bool { return k.Kind == f.Kind })
	})
	if hasMerges {
		for i := range mergeStepKinds {
			if r.Int63n(3) > 0 {
				add(mergeStepKinds[i].Kind, 1+r.Int63n(2))
			}
		}
	}
}

// shrinkAfter is how long the shrink fault waits between stopping a node and shrinking the range. By then, every leader
// must have noticed that the node is down.
const shrinkAfter = downNoticeTime + time.Second

// shrink stops a voter's node, and then moves the range to that node and the leader's. The third voter is needed for a
// quorum, so it must not be removed until the stopped node is back.
func shrink(in *injector, f *Fault) (func(), bool) {
	w := in.world
	r := w.ranges[f.Range%len(w.ranges)]
	l := w.leader(r)
	d := w.newestDescriptor(r)
	voters := change.Voters(d)
	if l == nil || len(voters) != 3 || len(d.Replicas) != 3 || !slices.Contains(voters, l.id) {
		return nil, false
	}
	keptVoter := slices.DeleteFunc(slices.Clone(voters), func(n base.NodeID) bool { return n == l.id })[f.Amount%2]
	down := w.node(keptVoter)
	if down.process == nil {
		return nil, false
	}
	ended := false
	down.kill()
	w.queue.put(w.now+shrinkAfter, func() {
		if l := w.leader(r); !ended && !w.merged[r.id] && l != nil && l != down {
			w.count("ranges shrunk to two nodes")
			r.relocate(l.id, keptVoter)
		}
	})
	restoreVoters := func() {
		if !w.merged[r.id] {
			r.relocate(voters...)
		}
	}
	return func() {
		ended = true
		restart(down)
		if in.healed {
			restoreVoters()
			return
		}
		w.queue.put(w.now+3*time.Second, restoreVoters) // after the removal of the third voter
	}, true
}

// requestAt creates a client that sends one request for the keyspace of a range to a node.
func (w *world) requestAt(r *rangeInfo, n *node, req proto.Message, done func(*linearizability.Op)) {
	for _, o := range w.ranges {
		if o.keyspace == r.keyspace && o.history != nil {
			w.extraClients++
			c := w.newClient(o, w.plan.Clients+minConcurrentClients+len(w.nodes)+w.extraClients)
			c.nodeIndex = n.index
			c.do(req, false /* final */, done)
			return
		}
	}
}

// repeatStep proposes a completed replica change again, like a second driver. It must be refused, since its generation
// is old.
func (m *rangeController) repeatStep(r *rangeInfo, propose func(done func(error))) {
	w := m.process.node.world
	if w.stepRepeats == 0 {
		return
	}
	w.count("repeated replica changes")
	propose(func(err error) {
		var stale *base.StaleGeneration
		switch {
		case err == nil:
			w.violate("replica changes apply once", "%s applied a replica change of %s twice", m.process.node.id, r.id)
		case errors.As(err, &stale):
			w.count("repeated replica changes refused")
		}
	})
}

// publishRepeatDelay is the delay of a repeated publication. The range may have changed since the first one.
const publishRepeatDelay = 2 * time.Second

// onPublished records that the index has acknowledged a descriptor. During a publish-late fault, it publishes the
// descriptor again later, and checks that the index keeps its newer entry.
func (m *rangeController) onPublished(c *call, d *metapb.RangeDescriptor) {
	w, key := m.process.node.world, string(c.key)
	w.indexGenerations[key] = max(w.indexGenerations[key], d.Generation)
	if w.publishRepeats == 0 {
		return
	}
	m.process.later(publishRepeatDelay, func() {
		known := w.indexGenerations[key]
		if known == d.Generation {
			return // nothing newer was published
		}
		again := &call{
			keyspace: c.keyspace,
			key:      c.key,
			write:    true,
			data:     c.data,
			deadline: m.process.gateway.now().Add(base.RequestTimeout),
		}
		again.done = func(msg proto.Message, err error) {
			w.count("old descriptors republished")
			if resp, ok := msg.(*kvpb.PublishDescriptorResponse); ok && err == nil && resp.Stored {
				w.violate("index entries are not overwritten by older ones", "%s has replaced generation %d",
					desc.Format(d), known)
			}
		}
		m.process.gateway.begin(again)
	})
}
