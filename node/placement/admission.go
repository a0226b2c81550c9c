package placement

import (
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// admission decides whether this node accepts another replica. Schedulers do not know of each other, so each asks the
// receiving node for a reservation, and the node counts all reservations together. The rules are in meta/scheduler.
type admission struct {
	capacity func() capacity
	now      func() base.Instant

	mu           sync.Mutex
	reservations *scheduler.Reservations
}

// capacity is a node's capacity for more replicas.
type capacity struct {
	scheduler.Capacity
	incoming   []base.RangeID // snapshots that are being received
	busyReason string         // if set, only urgent replicas are accepted
}

func newAdmission(readCapacity func() capacity, now func() base.Instant) *admission {
	return &admission{capacity: readCapacity, now: now, reservations: scheduler.NewReservations()}
}

func (a *admission) reserve(req *kvpb.ReserveRequest) *kvpb.ReserveResponse {
	r := a.capacity() // before the lock, because it reads disk statistics
	a.mu.Lock()
	defer a.mu.Unlock()
	now := a.now()
	for _, id := range r.incoming {
		if id != base.RangeID(req.RangeId) && !a.reservations.Reserved(id, now) {
			r.Snapshots++
		}
	}
	if r.RejectReason == "" && !req.Urgent {
		r.RejectReason = r.busyReason
	}
	return a.reservations.Reserve(req, r.Capacity, now)
}

// capacity returns the current capacity of this node.
func (p *Placement) capacity() capacity {
	r := capacity{incoming: p.store.Receiving()}
	load := p.members.Load()
	r.Pools = scheduler.Pools(load)
	p.mu.Lock()
	r.Moves = p.sysState.policy.MovesPerNode
	policies := p.sysState.policies
	p.mu.Unlock()
	if why := scheduler.Overloaded(policies, load); why != "" {
		r.busyReason = "is overloaded: " + why
	}
	if err := p.members.CheckAcceptsReplicas(); err != nil {
		r.RejectReason = "does not serve: " + err.Error()
		return r
	}
	for _, n := range p.members.Nodes() {
		if base.NodeID(n.NodeId) == p.cfg.Node {
			r.RejectReason = rejectReason(n)
		}
	}
	return r
}

// rejectReason returns why a node accepts no replicas according to its record, or "". Messages put the node's name in
// front of the result.
func rejectReason(n *metapb.NodeRecord) string {
	switch {
	case n.Cordoned:
		return "is cordoned"
	case n.Draining:
		return "is draining"
	case n.State == metapb.NodeState_NODE_STATE_ACTIVE || n.State == metapb.NodeState_NODE_STATE_UNSPECIFIED:
		return ""
	case n.State == metapb.NodeState_NODE_STATE_SUSPECT:
		return "is suspect: " + n.Reason
	}
	return "is " + stateName(n.State)
}

func stateName(s metapb.NodeState) string {
	switch s {
	case metapb.NodeState_NODE_STATE_JOINING:
		return "joining"
	case metapb.NodeState_NODE_STATE_FAILED:
		return "failed"
	case metapb.NodeState_NODE_STATE_LEAVING:
		return "leaving"
	case metapb.NodeState_NODE_STATE_LEFT:
		return "no longer part of the cluster"
	case metapb.NodeState_NODE_STATE_REPLACED:
		return "replaced"
	}
	return s.String()
}
