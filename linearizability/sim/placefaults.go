package sim

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Membership changes and operator requests, in runs with schedulers.

var placeKinds = []kind{
	{"dead", "F11", "stop a node until its replicas are replaced",
		drawMember(8*time.Second, 20*time.Second), crash(false, 1)},
	{"relocate", "W9", "relocate a range to given nodes", func(r *base.Rand, p *Plan, f *Fault) {
		f.Range = int(r.Int63n(16))
	}, func(in *injector, f *Fault) (func(), bool) {
		before := len(in.world.system.ops)
		in.scatter(in.world.ranges[f.Range%len(in.world.ranges)])
		return nil, len(in.world.system.ops) > before
	}},
	{"drain", "W9", "drain a node", drawMember(2*time.Second, 10*time.Second),
		memberFault(liveness.Drain, liveness.Uncordon, 2)},
	{"cordon", "W9", "cordon a node", drawMember(2*time.Second, 10*time.Second),
		memberFault(liveness.Cordon, liveness.Uncordon, 2)},
	{"decommission", "W9", "decommission a node", drawMember(0, 0), memberFault(liveness.Leave, 0, 4)},
	{"recommission", "W9", "cancel the decommissioning of a node", drawMember(time.Second, 6*time.Second),
		memberFault(liveness.Leave, liveness.Recommission, 4)},
	{"node-in", "W9", "add a node", drawMember(0, 0), func(in *injector, _ *Fault) (func(), bool) {
		s := in.world.system
		if len(s.records) == in.world.plan.Nodes {
			return nil, false
		}
		s.records = append(s.records, s.newRecord(len(s.records)))
		s.lastChange = in.world.now
		return nil, true
	}},
	{"strain", "W9", "overload a node: its writes are slow", drawMember(2*time.Second, 10*time.Second),
		func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil {
				return nil, false
			}
			n.slow.slowWrites++
			return func() { n.slow.slowWrites-- }, true
		}},
}

func drawMember(least, most time.Duration) func(r *base.Rand, p *Plan, f *Fault) {
	return func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		if most > 0 {
			f.For = between(r, least, most)
		}
	}
}

// memberFault returns a fault that applies the event e to a node's record. When the fault ends, it applies undo, unless
// undo is 0. Like node/operations, it does nothing if fewer than minActive nodes are active.
func memberFault(e, undo liveness.Event, minActive int) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		n, s := in.node(f), in.world.system
		if n == nil {
			return nil, false
		}
		active := 0
		for _, r := range s.records {
			if r.State == metapb.NodeState_NODE_STATE_ACTIVE && !r.Cordoned {
				active++
			}
		}
		if e == liveness.Leave && !s.canSpare(n.id) {
			return nil, false
		}
		if active < minActive || s.applyEvent(n.id, e, "requested by an operator") != nil {
			return nil, false
		}
		if undo == 0 {
			return nil, true
		}
		// The node may have left meanwhile.
		return func() { _ = s.applyEvent(n.id, undo, "requested by an operator") }, true
	}
}

// canSpare reports whether the keyspaces with constraints have enough nodes without this one.
func (s *systemTable) canSpare(id base.NodeID) bool {
	policy := scheduler.Policies(s.policy)
	for ks, p := range policy.Keyspaces {
		if len(p.Constraints) == 0 {
			continue
		}
		eligibleNodes := 0
		for _, r := range s.records {
			if base.NodeID(r.NodeId) != id && r.State == metapb.NodeState_NODE_STATE_ACTIVE &&
				!forbidden(&policy, ks, r) {
				eligibleNodes++
			}
		}
		if eligibleNodes < p.Replicas {
			return false
		}
	}
	return true
}

// drawPlacement enables schedulers in a third of the plans, and adds membership changes.
func drawPlacement(r *base.Rand, p *Plan, only Only) {
	if r.Int63n(3) > 0 || !only.allows("W9") {
		return
	}
	p.Allocator, p.SingleReplica = true, false
	for more := r.Int63n(3); more > 0; more-- {
		p.Nodes++
		p.Clock = append(p.Clock, ClockPlan{Offset: between(r, 0, time.Hour), Drift: int(r.Int63n(2000) - 1000)})
	}
	if p.Nodes > 3 {
		p.Spare = int(r.Int63n(int64(min(p.Nodes-3, 2) + 1)))
	}
	for range r.Int63n(10) {
		k := &placeKinds[r.Int63n(int64(len(placeKinds)))]
		if !only.allows(k.Class) {
			continue
		}
		f := Fault{Kind: k.Kind, At: between(r, 0, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
}
