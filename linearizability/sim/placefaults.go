package sim

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Membership changes and operator requests, in runs with schedulers.

var placementKinds = []kind{
	{"dead", membershipClass, "stop a node until its replicas are replaced",
		drawTargetAndDuration(8*time.Second, 20*time.Second), crash(keepUnsynced, 1)},
	{"relocate", placementClass, "relocate a range to given nodes", func(r *base.Rand, p *Plan, f *Fault) {
		f.Range = int(r.Int63n(16))
	}, func(in *injector, f *Fault) (func(), bool) {
		before := len(in.world.system.ops)
		in.moveToRandomNodes(in.world.ranges[f.Range%len(in.world.ranges)])
		return nil, len(in.world.system.ops) > before
	}},
	{"drain", placementClass, "drain a node", drawTargetAndDuration(2*time.Second, 10*time.Second),
		memberFault(liveness.Drain, liveness.Uncordon, 2 /* minActive */)},
	{"cordon", placementClass, "cordon a node", drawTargetAndDuration(2*time.Second, 10*time.Second),
		memberFault(liveness.Cordon, liveness.Uncordon, 2 /* minActive */)},
	{"decommission", placementClass, "decommission a node", drawTarget,
		memberFault(liveness.Leave, noUndo, 4 /* minActive */)},
	{"recommission", placementClass, "cancel the decommissioning of a node",
		drawTargetAndDuration(time.Second, 6*time.Second),
		memberFault(liveness.Leave, liveness.Recommission, 4 /* minActive */)},
	{"node-in", placementClass, "add a node", drawTarget, func(in *injector, _ *Fault) (func(), bool) {
		s := in.world.system
		if len(s.records) == in.world.plan.Nodes {
			return nil, false
		}
		s.records = append(s.records, s.newRecord(len(s.records)))
		s.lastChange = in.world.now
		return nil, true
	}},
	{"strain", placementClass, "overload a node: its writes are slow",
		drawTargetAndDuration(2*time.Second, 10*time.Second),
		func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil {
				return nil, false
			}
			n.slow.slowWrites++
			return func() { n.slow.slowWrites-- }, true
		}},
}

// drawTargetAndDuration returns a function that chooses a fault's target node, and a duration in [least, most].
func drawTargetAndDuration(least, most time.Duration) func(r *base.Rand, p *Plan, f *Fault) {
	return func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, least, most)
	}
}

const noUndo liveness.Event = 0

// memberFault returns a fault that applies the event e to a node's record. When the fault ends, it applies undo, unless
// undo is noUndo. Like node/operations, it does nothing if fewer than minActive nodes are active.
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
		if undo == noUndo {
			return nil, true
		}
		// The undo fails if the node has left meanwhile, which is harmless.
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
func drawPlacement(r *base.Rand, p *Plan, only Filter) {
	if r.Int63n(3) > 0 || !only.allows(placementClass) {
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
		k := &placementKinds[r.Int63n(int64(len(placementKinds)))]
		if !only.allows(k.Class) {
			continue
		}
		f := Fault{Kind: k.Kind, At: between(r, 0, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
}
