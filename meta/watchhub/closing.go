package watchhub

import (
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Closing idle ranges
//
// A cursor over several ranges must deliver events in revision order, so it holds an event back until all its ranges
// have passed the event's revision. The cursor waits for the source (the watched range) that is furthest behind. If
// that range is idle, the hub closes it: a log entry raises the range's revision, which guarantees that no earlier
// event can follow. This is similar to a closed timestamp in CockroachDB.
//
// The revision is raised to the current time, or to the revision of the waiting events if that is higher, because they
// were written under a faster clock. So one fast clock advances all ranges that are watched together, as it does in a
// read over these ranges.
//
// The hub closes ranges only while cursors wait. It sends one request for all idle sources of a keyspace, and the
// interval between requests grows with their number. The interval also grows while a source does not advance, for
// example because its replica is cut off.

// updateBlocker registers a cursor with the source that blocks it, if the cursor holds events back or has not passed
// its progressTarget.
func (h *Hub) updateBlocker(c *cursor) {
	if c.dropped || c.startsNow || c.heldEvents == 0 && (c.progressTarget == 0 || c.pos() > c.progressTarget) {
		h.stopWaiting(c)
		return
	}
	slowest, pos := &c.part, c.part.pos()
	for p := slowest.sibling; p != nil; p = p.sibling {
		if r := p.pos(); r < pos {
			slowest, pos = p, r
		}
	}
	s := slowest.source
	if !slowest.attached {
		h.stopWaiting(c) // the part is pulling, and learns its range's position within WatchPollTime
		return
	}
	if c.blockedBy == s {
		return
	}
	h.stopWaiting(c)
	c.blockedBy, c.waiterIndex = s, int32(len(s.waiters))
	s.waiters = append(s.waiters, c)
	if len(s.waiters) == 1 {
		h.restartCloseDelay(s)
	}
	if !s.inBlockingSources {
		s.inBlockingSources = true
		h.blockingSources = append(h.blockingSources, s)
	}
}

func (h *Hub) stopWaiting(c *cursor) {
	s := c.blockedBy
	if s == nil {
		return
	}
	assert.Debug(s.waiters[c.waiterIndex] == c, "a cursor is not among the waiters of the source that blocks it")
	c.blockedBy = nil
	last := s.waiters[len(s.waiters)-1]
	s.waiters[c.waiterIndex], last.waiterIndex = last, c.waiterIndex
	s.waiters[len(s.waiters)-1] = nil
	s.waiters = s.waiters[:len(s.waiters)-1]
}

// restartCloseDelay restarts the delay before a source is closed, because the source has advanced or has started to
// block cursors. The delay starts at the next step, when the time is known.
func (h *Hub) restartCloseDelay(s *source) {
	if !s.restartsDelay {
		s.restartsDelay = true
		h.delayRestarts = append(h.delayRestarts, s)
	}
}

// closeDue returns when a source that blocks cursors may be closed.
func (s *source) closeDue() base.Instant {
	next := s.nextCloseIfAdvanced
	if s.next == s.closedAt {
		next = s.nextCloseIfStuck
	}
	return max(s.idleSince.Add(watchCloseDelay), next)
}

// awaitedRevision returns the highest revision that the source has to pass for its waiters.
func (s *source) awaitedRevision() (r base.Revision) {
	for _, c := range s.waiters {
		r = max(r, c.progressTarget)
		for p := &c.part; p != nil; p = p.sibling {
			if n := len(p.held); n > 0 {
				r = max(r, p.held[n-1].Revision)
			}
		}
	}
	return r
}

// closeIdleSources requests the closing of sources that have blocked cursors for long enough.
func (h *Hub) closeIdleSources() {
	for _, s := range h.delayRestarts {
		s.restartsDelay, s.idleSince = false, h.now
		h.closeAt = min(h.closeAt, s.closeDue())
	}
	h.delayRestarts = base.Emptied(h.delayRestarts)
	if h.now < h.closeAt {
		return
	}
	h.closeAt = base.Never
	var requests []Request
	var closing [][]*source
	stillBlocked := h.blockingSources[:0]
	for _, s := range h.blockingSources {
		if s.gone || len(s.waiters) == 0 {
			s.inBlockingSources = false
			continue
		}
		stillBlocked = append(stillBlocked, s)
		if s.closing {
			continue
		}
		if s.closeDue() > h.now {
			h.closeAt = min(h.closeAt, s.closeDue())
			continue
		}
		i := 0
		for i < len(requests) && requests[i].Keyspace != s.keyspace {
			i++
		}
		if i == len(requests) {
			requests, closing = append(requests, Request{Kind: Close, Keyspace: s.keyspace}), append(closing, nil)
		}
		requests[i].Idle = append(requests[i].Idle, IdleSpan{Key: []byte(s.start), Above: s.awaitedRevision()})
		closing[i] = append(closing[i], s)
		s.closing = true
		if s.next != s.closedAt {
			s.closedAt, s.futileCloses = s.next, 0
		}
	}
	clear(h.blockingSources[len(stillBlocked):])
	h.blockingSources = stillBlocked
	for i, a := range requests {
		h.sendRequest(a, pendingRequest{purpose: forClosing, closing: closing[i]})
	}
}

// onClosed handles the answer to a Close, successful or not, by scheduling the next Close. The sources learn their new
// revisions separately, in the same way as they receive events.
func (h *Hub) onClosed(sources []*source) {
	interval := watchCloseInterval + time.Duration(len(sources))*watchClosePerRange
	backoff := base.Backoff{Min: min(interval, watchCloseMax), Max: watchCloseMax}
	h.timers.later(0 /* in the next step */, func() {
		for _, s := range sources {
			s.closing, s.nextCloseIfAdvanced = false, h.now.Add(interval)
			pause := backoff.After(int(s.futileCloses) + 1)
			s.nextCloseIfStuck = h.now.Add(pause)
			if pause < backoff.Max {
				s.futileCloses++
			}
			if s.inBlockingSources {
				h.closeAt = min(h.closeAt, s.closeDue())
			}
		}
	})
}
