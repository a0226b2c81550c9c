package agentwire

import (
	"sync/atomic"

	"github.com/cairndb/cairn/api/agentpb"
)

// Rights is an agent's table of the copies that may serve clients. A right is the node's permission for one copy to
// serve at one epoch, until a deadline that all rights share.
//
// Element 0 is the deadline. Element 1+s is the epoch at which the copy with slot s may serve, or 0 if it must not.
//
// The table has one writer. Readers take no lock, and may be in other processes.
type Rights []atomic.Uint64

// Apply applies a request, whose slots must be within the table. It clears the changed rights, then stores the
// deadline, and then stores the new rights. In this order, no reader sees a revoked right with the new deadline, or a
// new right with the old deadline.
func (r Rights) Apply(req *agentpb.LendRequest) {
	for _, c := range req.Changes {
		r[1+c.Shard].Store(0)
	}
	r[0].Store(req.Until)
	for _, c := range req.Changes {
		r[1+c.Shard].Store(c.Epoch)
	}
}

// Clear ends all rights.
func (r Rights) Clear() {
	for i := range r {
		r[i].Store(0)
	}
}

// Epoch returns the epoch of the right in a slot, or 0.
func (r Rights) Epoch(slot uint32) uint64 { return r[1+slot].Load() }

// Holds reports whether a copy may serve at an epoch. It reads the epoch twice, because Apply may run concurrently.
func (r Rights) Holds(shard uint32, epoch, now uint64) bool {
	return epoch != 0 && r[1+shard].Load() == epoch && now < r[0].Load() && r[1+shard].Load() == epoch
}
