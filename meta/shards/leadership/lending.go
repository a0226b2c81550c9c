package leadership

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// Lease is the lease of a range. *raftgroup.LeaseView implements it.
type Lease interface {
	Until(raftgroup.Supports) base.Instant
	// Basis is equal for leases that always expire together.
	Basis() string
}

// Right is the right of a copy to serve at an epoch, while its replica holds the lease of a term.
type Right struct {
	Shard       uint32 // the index in the agent's table of rights (shard.ServerInfo.Slot)
	Epoch, Term uint64
}

// Lender is the node's state for one agent. It is not safe for concurrent use.
type Lender struct {
	loans   map[base.RangeID]*loan
	cohorts map[string]*cohort
	dirty   map[base.RangeID]bool // loans that may differ from what the agent was told

	lastSeq      uint64       // sequence number of the last request
	lastDeadline base.Instant // deadline of the last request
	maxDeadline  base.Instant // latest deadline that the agent may hold

	// recalled and abandoned hold the deadlines of rights that have ended, but that the agent may still use. A right is
	// recalled if the agent has not yet answered the request that ends it, and abandoned if it was granted in an
	// earlier session.
	recalled, abandoned map[base.RangeID]base.Instant
}

// loan is the state of one range's lease that is lent to the agent.
type loan struct {
	Right               // Epoch is 0 after Revoke
	cohort      *cohort // nil without a lease
	sentEpoch   uint64  // epoch that the agent was told last
	sentShard   uint32  // where the agent stores sentEpoch; the range may stand for another shard since
	handingOver bool    // the right ends for a hand-over
}

// cohort is a set of loans whose leases have the same basis.
type cohort struct {
	lease  Lease
	ranges map[base.RangeID]bool
	valid  bool // the lease was long enough to lend at the last request
}

// NewLender returns a Lender without loans.
func NewLender() *Lender {
	return &Lender{
		loans: map[base.RangeID]*loan{}, cohorts: map[string]*cohort{}, dirty: map[base.RangeID]bool{},
		recalled: map[base.RangeID]base.Instant{}, abandoned: map[base.RangeID]base.Instant{},
	}
}

// Grant lends the lease of a range, as soon as OnLease reports it. The agent must have completed Lead in the present
// session.
func (l *Lender) Grant(id base.RangeID, r Right) {
	l.Revoke(id)
	if l.loans[id] == nil {
		l.loans[id] = &loan{}
	}
	l.loans[id].Right, l.loans[id].handingOver = r, false
}

// Revoke ends a Grant, if there is one.
func (l *Lender) Revoke(id base.RangeID) {
	if o := l.loans[id]; o != nil {
		o.Right = Right{}
		l.OnLease(id, 0 /* term */, nil /* lease */)
	}
}

// RevokeForHandOver is like Revoke, and tells the agent that no fault has ended the right.
func (l *Lender) RevokeForHandOver(id base.RangeID) {
	if o := l.loans[id]; o != nil {
		o.handingOver = true
	}
	l.Revoke(id)
}

// OnLease records the present lease of a range, or nil if it has none.
func (l *Lender) OnLease(id base.RangeID, term uint64, lease Lease) {
	o := l.loans[id]
	if o == nil {
		return
	}
	if o.cohort != nil {
		delete(o.cohort.ranges, id)
	}
	o.cohort, l.dirty[id] = nil, true
	if lease == nil || term != o.Term {
		return
	}
	basis := lease.Basis()
	if l.cohorts[basis] == nil {
		l.cohorts[basis] = &cohort{lease: lease, ranges: map[base.RangeID]bool{}}
	}
	o.cohort = l.cohorts[basis]
	o.cohort.ranges[id] = true
}

// Lends reports whether any lease is lent.
func (l *Lender) Lends() bool { return len(l.loans) > 0 }

// Due reports whether a request should be sent before the next renewal.
func (l *Lender) Due() bool { return len(l.dirty) > 0 }

// Next returns the next request, and the time of the following renewal. The caller reports the outcome to OnAnswered or
// OnDetached before it calls Next again. Requests are sent even if there are no loans, to detect an agent that has
// stopped.
func (l *Lender) Next(now base.Instant, s raftgroup.Supports) (req *agentpb.LendRequest, renew base.Instant) {
	maps.DeleteFunc(l.abandoned, func(_ base.RangeID, until base.Instant) bool { return until <= now })
	maps.DeleteFunc(l.cohorts, func(_ string, c *cohort) bool { return len(c.ranges) == 0 })
	deadline, period := now.Add(MaxLoan), MaxLoan
	for _, c := range l.cohorts {
		until := c.lease.Until(s)
		if valid := until >= now.Add(minLoan); valid != c.valid {
			c.valid = valid
			maps.Copy(l.dirty, c.ranges)
		}
		if c.valid {
			deadline = min(deadline, until)
		} else {
			period = minLoan // the lease either recovers or ends
		}
	}
	l.lastSeq++
	req = &agentpb.LendRequest{Number: l.lastSeq, Until: uint64(deadline), Changes: l.changes()}
	req.Leading = l.Lends()
	l.lastDeadline, l.maxDeadline = deadline, max(l.maxDeadline, deadline)
	return req, now.Add(min(period, deadline.Sub(now)) / renewalsPerLoan)
}

// OnAnswered records that the agent has applied the last request.
func (l *Lender) OnAnswered() {
	l.maxDeadline = l.lastDeadline
	clear(l.recalled)
}

// OnDetached ends all grants. A lost connection does not prove that the database has stopped, so the leases stay lent
// until their deadline.
func (l *Lender) OnDetached() {
	next := NewLender()
	for _, id := range slices.Concat(slices.Collect(maps.Keys(l.loans)), slices.Collect(maps.Keys(l.recalled))) {
		l.abandoned[id] = l.LentUntil(id)
	}
	next.abandoned = l.abandoned
	*l = *next
}

// LentUntil returns the time until which the agent may serve under a lease of the range, or 0. It does not grow after
// OnLease has reported the end of the lease.
func (l *Lender) LentUntil(id base.RangeID) base.Instant {
	until := max(l.recalled[id], l.abandoned[id])
	if o := l.loans[id]; o != nil && o.sentEpoch != 0 {
		until = max(until, l.maxDeadline)
	}
	return until
}

// changes returns the rights that have changed since the last request. Those that end come first, because another
// range may use the same index now.
func (l *Lender) changes() []*agentpb.Right {
	var ended, granted []*agentpb.Right
	for _, id := range slices.Sorted(maps.Keys(l.dirty)) {
		o, epoch := l.loans[id], uint64(0)
		if o.cohort != nil && o.cohort.valid {
			epoch = o.Epoch
		}
		if ends := o.sentEpoch != 0 && (epoch == 0 || o.Shard != o.sentShard); ends || epoch != o.sentEpoch {
			l.recalled[id] = l.LentUntil(id)
			if ends {
				ended = append(ended, &agentpb.Right{Shard: o.sentShard, HandingOver: o.handingOver})
			}
			o.sentShard, o.sentEpoch = o.Shard, epoch
			if epoch != 0 {
				granted = append(granted, &agentpb.Right{Shard: o.Shard, Epoch: epoch})
			}
		}
		if o.Epoch == 0 {
			delete(l.loans, id)
		}
	}
	// Allocate a new map, because a cleared map that was once large stays slow to iterate.
	l.dirty = map[base.RangeID]bool{}
	return append(ended, granted...)
}
