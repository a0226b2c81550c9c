package leadership

import (
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// The brake
//
// A failover does not help if the fault follows the leader, as a client's command does that it sends again. So the
// descriptor counts the epochs that have failed in a row, and each of them makes the next failover slower. The count
// depends on the clocks of different machines, so it only ever changes how long Cairn waits.
//
// More patience can only help a leader that is blocked. So crashes do not add to it: it doubles at most once for each
// recent epoch in which a leader has exhausted its patience.

// BlockedEpochs counts the epochs whose leader was blocked beyond its patience. Such a leader tells all other copies
// when it asks them for a check, because its own disk may hang. A node that restarts forgets the count, which only
// makes it less patient. The zero value is ready for use. It is not safe for concurrent use.
type BlockedEpochs struct {
	count      int
	latest     uint64 // the latest of those epochs
	reportedAt base.Instant
}

// Record counts an epoch, unless it has been counted. The count starts again after brakeWindow without a call.
func (b *BlockedEpochs) Record(epoch uint64, now base.Instant) {
	if epoch >= b.latest {
		*b = BlockedEpochs{count: b.Before(epoch, now) + 1, latest: epoch, reportedAt: now}
	}
}

// Before returns the count without the given epoch, which is the present one.
func (b *BlockedEpochs) Before(epoch uint64, now base.Instant) int {
	switch {
	case b.count == 0 || now.Sub(b.reportedAt) >= brakeWindow:
		return 0
	case epoch == b.latest:
		return b.count - 1
	}
	return b.count
}

// recordFailover sets the fields of the brake in the proposal of a new epoch.
func recordFailover(next *metapb.ShardLeader, f Facts) {
	last := f.Descriptor.GetShardLeader()
	if last == nil || last.Closed {
		return
	}
	next.FailoverUnixMicros = f.UnixMicros
	if f.sinceFailover() < brakeWindow {
		next.FailedEpochs = last.FailedEpochs + 1
	}
}

// sinceFailover returns the age of the latest epoch if it began with a failover, and otherwise brakeWindow.
func (f *Facts) sinceFailover() time.Duration {
	began := f.Descriptor.GetShardLeader().GetFailoverUnixMicros()
	if began == 0 {
		return brakeWindow
	}
	return time.Duration(f.UnixMicros-began) * time.Microsecond
}

// failedEpochs returns the number of epochs that have failed in a row, or 0 once the latest epoch has proven itself.
func (f *Facts) failedEpochs() int {
	if f.sinceFailover() >= brakeWindow {
		return 0
	}
	return int(f.Descriptor.ShardLeader.FailedEpochs)
}

// brake returns patience * 2^doublings, but at most the greater of patience and brakeWindow.
func brake(patience time.Duration, doublings int) time.Duration {
	return max(patience, base.Backoff{Min: patience, Max: brakeWindow}.After(doublings+1))
}

// ConfirmsBeforeServing reports whether a new leader should wait for a majority before it admits clients, although Lead
// need not. If a client has brought down the last leaders, it would otherwise bring down this one before any other copy
// follows it.
func ConfirmsBeforeServing(f Facts) bool {
	return desc.ModeOf(f.Descriptor) == desc.ModeAsync && f.failedEpochs() > 0
}

// RestAfterFailure returns how long a leader that has just failed should stay out of elections. It is above 0 only if
// leaders keep failing at once, and the local copy has failed the given number of times. served reports whether the
// copy has served at the present epoch.
func RestAfterFailure(f Facts, failures int, served bool) time.Duration {
	repetitions := min(failures-1, f.failedEpochs())
	if repetitions <= 0 || served && f.sinceFailover() >= briefEpoch {
		return 0
	}
	return base.Backoff{Min: base.RetryMin, Max: maxRest}.After(2 * repetitions)
}
