package raftgroup

import (
	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// A write barrier holds back the writes of a range, so that a reader who holds barriers on several ranges sees one
// consistent state of all of them. Proposals that arrive meanwhile are deferred. Several readers can hold barriers on
// one range. A barrier is granted when the leader has applied everything that was proposed before the barrier. It ends
// when the reader sends its own proposal through it (an increment of the range's revision), when the reader releases
// it, after BarrierDuration, or when the leadership ends.
//
// Correctness does not depend on that duration, nor on clocks or leases. If the reader's own proposal is appended at
// all, then only the proposals of other barrier holders were appended since its barrier was granted. meta/txn
// explains why this suffices.
//
// No request starves. While proposals are deferred, new barriers queue behind them, so overlapping readers cannot block
// writers. Two readers could then deadlock, if each held a range at which the other is queued. To prevent that, a
// barrier skips the queue if it is older than one of the holders, so only the younger reader waits. Age is determined
// by the readers' clocks, and a reader with a slow clock would always be older. So no barrier skips the queue once a
// proposal has waited for BarrierDuration. A proposal therefore waits for at most 2 * BarrierDuration.

// writeBarriers is the state of a range with at least one write barrier.
type writeBarriers struct {
	holders       []barrierHolder // never empty
	queue         []Barrier       // barriers that wait for the deferred proposals
	deferred      []Proposal      // proposals that wait until no barrier is left
	deferredBytes int             // total size of deferred
	deferredSince base.Instant
}

// barrierHolder is a write barrier in force. A reader may hold several barriers on one range, if its stale routes show
// the range as two ranges.
type barrierHolder struct {
	id      BarrierID
	waiter  ReadID
	granted bool
	term    uint64
	index   uint64 // last log index when the barrier was acquired; 0 until known
	until   base.Instant
}

// before reports whether id has priority over o, because its reader began earlier.
func (id BarrierID) before(o BarrierID) bool {
	if id.Began != o.Began {
		return id.Began < o.Began
	}
	if id.Node != o.Node {
		return id.Node < o.Node
	}
	return id.Seq < o.Seq
}

// onBarrier handles a Barrier event: it acquires or releases a write barrier.
func (l *Loop) onBarrier(x *Barrier) {
	if x.Release {
		if g := l.groups[x.Range]; g != nil {
			l.releaseBarrier(g, x.ID, x.Waiter)
		}
		return
	}
	g := l.group(x.Range)
	switch {
	case g == nil:
		l.rejectBarrier(x, &base.RangeMoved{Range: x.Range})
	case g.role != raft.StateLeader:
		l.rejectBarrier(x, g.notLeader())
	case g.barriers != nil && len(g.barriers.holders)+len(g.barriers.queue) >= barriersPerRange:
		l.rejectBarrier(x, &base.Throttled{What: "write barriers of " + g.id.String(), RetryAfter: base.ThrottleRetry})
	case g.barriers != nil && g.barriers.mustWait(l.now, x.ID):
		g.barriers.queue = append(g.barriers.queue, *x)
	default:
		l.addHolder(g, x)
	}
}

// mustWait reports whether a new barrier must queue behind the deferred proposals.
func (s *writeBarriers) mustWait(now base.Instant, id BarrierID) bool {
	if len(s.deferred) == 0 {
		return false
	}
	for i := range s.holders {
		if h := s.holders[i].id; h == id || id.before(h) && now.Sub(s.deferredSince) < BarrierDuration {
			return false
		}
	}
	return true
}

// addHolder puts a barrier in force. grantBarriers sets its index later, because the step's earlier proposals are not
// in the log yet.
func (l *Loop) addHolder(g *group, x *Barrier) {
	assert.Debug(g.leading, "a replica that does not lead holds a write barrier")
	if g.barriers == nil {
		g.barriers = &writeBarriers{}
	}
	g.barriers.holders = append(g.barriers.holders, barrierHolder{
		id:     x.ID,
		waiter: x.Waiter,
		term:   g.term,
		until:  l.now.Add(BarrierDuration),
	})
	l.updateBarrierExpiry(g)
	l.markReady(g)
}

// grantBarriers grants the barriers whose preceding entries are all applied. Call it after the group's last Ready of
// the step.
func (l *Loop) grantBarriers(g *group) {
	if g.barriers == nil || g.destroyed {
		return
	}
	for i := range g.barriers.holders {
		h := &g.barriers.holders[i]
		if h.index == 0 {
			h.index = g.log.last
		}
		if !h.granted && g.applied >= h.index && g.ownTermApplied() {
			h.granted = true
			l.effects.BarriersReady = append(l.effects.BarriersReady, BarrierReady{
				Range:  g.id,
				ID:     h.id,
				Waiter: h.waiter,
			})
		}
	}
}

// deferProposal holds back a proposal until no barrier is left.
func (l *Loop) deferProposal(g *group, p *Proposal) {
	s := g.barriers
	if len(s.deferred) >= maxDeferredProposals || s.deferredBytes+len(p.Data) > maxDeferredBytes {
		l.failProposal(p.ID, &base.Throttled{
			What:       "proposals to " + g.id.String() + ", which a multi-range read blocks",
			RetryAfter: base.ThrottleRetry,
		})
		return
	}
	if len(s.deferred) == 0 {
		s.deferredSince = l.now
	}
	s.deferred, s.deferredBytes = append(s.deferred, *p), s.deferredBytes+len(p.Data)
}

// proposeThroughBarrier proposes a command through its write barrier and releases the barrier. The deferred proposals
// follow it.
func (l *Loop) proposeThroughBarrier(g *group, p *Proposal) {
	if !l.holdsBarrier(g, *p.Barrier) {
		l.failProposal(p.ID, &base.Throttled{
			What:       "expired write barrier of " + g.id.String(),
			RetryAfter: base.ThrottleRetry,
		})
		return
	}
	l.enqueueProposal(g, p)
	l.releaseBarrier(g, *p.Barrier, 0 /* all waiters */)
}

// holdsBarrier reports whether a barrier was granted and is still in force. It takes the role from Raft instead of
// g.role, because the leader may have stepped down in this step.
func (l *Loop) holdsBarrier(g *group, id BarrierID) bool {
	if g.barriers == nil {
		return false
	}
	for i := range g.barriers.holders {
		if h := &g.barriers.holders[i]; h.id == id {
			st := g.rawNode.BasicStatus()
			return h.granted && l.now < h.until && st.RaftState == raft.StateLeader && st.HardState.GetTerm() == h.term
		}
	}
	return false
}

// releaseBarrier releases the barrier of the given waiter, whether it is in force or queued. If waiter is 0, it
// releases all barriers with this ID.
func (l *Loop) releaseBarrier(g *group, id BarrierID, waiter ReadID) {
	if g.barriers == nil {
		return
	}
	queue := g.barriers.queue[:0]
	for _, x := range g.barriers.queue {
		if x.ID != id || waiter != 0 && x.Waiter != waiter {
			queue = append(queue, x)
			continue
		}
		l.rejectBarrier(&x, errBarrierReleased(g))
	}
	g.barriers.queue = queue
	l.removeHolders(g, func(h *barrierHolder) bool { return h.id == id && (waiter == 0 || h.waiter == waiter) })
}

// expireBarriers removes the barriers whose time is over.
func (l *Loop) expireBarriers(g *group) {
	l.removeHolders(g, func(h *barrierHolder) bool { return h.until <= l.now })
}

func errBarrierReleased(g *group) error {
	return &base.Throttled{
		What:       "the write barrier of " + g.id.String() + ", which was released",
		RetryAfter: base.ThrottleRetry,
	}
}

// removeHolders removes the matching barriers. If no barrier remains, it proposes the deferred proposals and then puts
// the queued barriers in force.
func (l *Loop) removeHolders(g *group, matches func(*barrierHolder) bool) {
	s := g.barriers
	remaining := s.holders[:0]
	for _, h := range s.holders {
		if !matches(&h) {
			remaining = append(remaining, h)
		} else if !h.granted {
			l.rejectBarrier(&Barrier{Range: g.id, ID: h.id, Waiter: h.waiter}, errBarrierReleased(g))
		}
	}
	s.holders = remaining
	if len(remaining) == 0 {
		g.barriers = nil
		for i := range s.deferred {
			l.enqueueProposal(g, &s.deferred[i])
		}
		for i := range s.queue {
			l.addHolder(g, &s.queue[i])
		}
		l.markReady(g)
	}
	l.updateBarrierExpiry(g)
}

// failBarriers fails all barriers and deferred proposals when the leadership ends. The proposals definitely have no
// effect.
func (l *Loop) failBarriers(g *group, why error) {
	s := g.barriers
	if s == nil {
		return
	}
	g.barriers = nil
	for i := range s.holders {
		if h := &s.holders[i]; !h.granted {
			l.rejectBarrier(&Barrier{Range: g.id, ID: h.id, Waiter: h.waiter}, why)
		}
	}
	for i := range s.queue {
		l.rejectBarrier(&s.queue[i], why)
	}
	for i := range s.deferred {
		l.failProposal(s.deferred[i].ID, why)
	}
	l.updateBarrierExpiry(g)
}

func (l *Loop) rejectBarrier(x *Barrier, err error) {
	l.effects.BarriersReady = append(l.effects.BarriersReady, BarrierReady{
		Range:  x.Range,
		ID:     x.ID,
		Waiter: x.Waiter,
		Err:    err,
	})
}

// updateBarrierExpiry sets the timer for the first barrier that expires.
func (l *Loop) updateBarrierExpiry(g *group) {
	g.barrierExpiresAt = base.Never
	if g.barriers != nil {
		for i := range g.barriers.holders {
			g.barrierExpiresAt = min(g.barrierExpiresAt, g.barriers.holders[i].until)
		}
	}
	l.updateDeadline(g)
}
