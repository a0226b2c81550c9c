package valkey

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/shard"
)

// Keeping replicas from filling their machine
//
// A replica ignores maxmemory, because it must apply all that its primary accepts. If the primary's machine has more
// room, the replica would grow until the kernel kills a process, which may be the primary of another shard. So when the
// servers of a machine have also taken half of the room for the forks, the agent detaches each replica that still
// grows. Such a replica keeps its data, and follows again when that of its primary fits.

var errNoMemory = errors.New("its machine has too little memory")

// replicaSizes is what growthGuard must know. Each size is an info.countedMemory, in bytes.
type replicaSizes struct {
	own, primary int64
	others       int64 // of the other servers of the machine together
	capacity     int64 // of the machine's pool
	isStreaming  bool
}

// growthGuard decides whether a replica may follow its primary.
type growthGuard struct {
	isStopped bool
	// allowance is the size up to which the replica may grow although the machine is above its ceiling. It is 0 while
	// the machine is below.
	allowance int64
}

// next returns the state of the guard after a further look at the sizes.
func (g growthGuard) next(s replicaSizes) growthGuard {
	budget := budgetOf(s.capacity)
	room := (budget+s.capacity)/2 - s.others
	if s.own <= room {
		g.allowance = 0
	} else if g.allowance == 0 {
		g.allowance = s.own + minLimitTolerance
	}
	// Equal data does not take exactly the same memory in two servers.
	margin := s.own/sizeMarginDivisor + minLimitTolerance
	switch {
	case g.isStopped: // the second case frees memory, without which stopped replicas could wait for each other
		g.isStopped = s.primary > budget-s.others && s.primary > s.own-margin
	case s.isStreaming:
		g.isStopped = g.allowance > 0 && s.own > g.allowance
	default: // a full copy cannot be stopped while the server loads it
		g.isStopped = s.primary > max(room, s.own+margin)
	}
	return g
}

// conditions describes a replica that was stopped.
func (g growthGuard) conditions() shard.Conditions {
	if !g.isStopped {
		return nil
	}
	return shard.Conditions{{
		Kind:   "out-of-memory",
		Text:   "the replica has stopped following its primary, whose data does not fit into the memory of this machine",
		Remedy: addMemory,
		Effect: shard.Unfit,
	}}
}

// stopIfMemoryIsShort detaches a replica that must not follow its primary now, and then returns errNoMemory.
func (d *driver) stopIfMemoryIsShort(ctx context.Context) error {
	f := &d.follower
	if !d.machine.settings.Load().sharesMemory() {
		f.growth = growthGuard{}
		return nil
	}
	sizes := replicaSizes{
		own:         int64(f.seen.countedMemory()),
		primary:     int64(f.leaderSeen.Load().countedMemory()),
		capacity:    d.machine.memory,
		isStreaming: f.seen.isStreaming(),
	}
	d.machine.budget.reserve(d.server.Shard, func(others int64) (bytes int64) {
		sizes.others = others
		f.growth = f.growth.next(sizes)
		if f.growth.isStopped || sizes.isStreaming {
			return 0
		}
		return sizes.primary
	})
	if !f.growth.isStopped {
		return nil
	}
	if f.seen["master_port"] == "0" {
		return errNoMemory
	}
	ctx, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	return errors.Join(errNoMemory, d.Detach(ctx))
}
