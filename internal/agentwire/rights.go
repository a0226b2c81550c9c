package agentwire

import (
	"sync/atomic"

	"github.com/cairndb/cairn/api/agentpb"
)

// Rights is an agent's table of the copies that may serve: the deadline, followed by one epoch per shard. It has one
// writer. Readers take no lock, and may be in other processes.
type Rights []atomic.Uint64

// Apply applies a request, whose shards must be within the table. The order ensures that no right is ever paired with
// the deadline of another set of rights.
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

// Holds reports whether a copy may serve at an epoch. It reads the epoch twice, because Apply may run concurrently.
func (r Rights) Holds(shard uint32, epoch, now uint64) bool {
	return epoch != 0 && r[1+shard].Load() == epoch && now < r[0].Load() && r[1+shard].Load() == epoch
}
