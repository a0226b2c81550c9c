package watchhub

import "github.com/cairndb/cairn/internal/base"

// OnApplied processes a report of a replica on this node. If the report directly follows the previous report, its
// events go to the range's source. Events may be missing between the two, because the replica applied a snapshot or did
// not look up previous versions. The source then pulls the missing events, and buffers later reports until it has them.
func (h *Hub) OnApplied(a *Applied) {
	s := h.sources[a.Range]
	if s == nil {
		return
	}
	if !s.local {
		s.local, s.reportedNext = true, 0
		h.cancelRequest(&s.requestID)
	}
	s.compacted = max(s.compacted, a.Compacted)
	start, end := s.start, s.end
	// Ignore the span of a replica that lags behind the source, because it may be outdated.
	if d := a.Descriptor; d != nil && a.Next >= s.next {
		start, end = string(d.Start), string(d.End)
	}
	h.narrow(s, start, end)
	h.feedOrKeep(s, a)
	if start < s.start || endsBefore(s.end, end) {
		s.compacted = a.Compacted // the replica may lack a split after which only the narrower span was compacted
		h.widen(s, min(start, s.start), end, s.next)
	}
}

// feedOrKeep feeds a source with a report, or keeps the report until the gap before it is filled.
func (h *Hub) feedOrKeep(s *source, a *Applied) {
	if len(s.parts) == 0 { // no part needs the missing events
		s.pending, s.pendingBytes, s.reportedNext = nil, 0, 0
		h.cancelRequest(&s.requestID)
		h.skip(s, a.From)
		h.feedSource(s, a.Events, a.Next, a.Prev)
		return
	}
	lacking := s.lacksPrev(a)
	if !s.hasGap() && a.From <= s.next && !lacking {
		h.feedSource(s, a.Events, a.Next, a.Prev)
		return
	}
	for _, e := range a.Events {
		s.pendingBytes += e.size()
	}
	if n := len(s.pending); lacking || n > 0 && s.pending[n-1].Next < a.From || s.pendingBytes > h.cfg.TailBytes {
		s.pending, s.pendingBytes = nil, 0
	}
	if !lacking {
		s.pending = append(s.pending, a)
	}
	s.reportedNext, s.lastPullEmpty = max(s.reportedNext, a.Next), false
	h.feedPending(s)
	h.pollLater(s)
}

// lacksPrev reports whether a part needs previous versions that the replica did not look up.
func (s *source) lacksPrev(a *Applied) bool {
	return !a.Prev && s.partsWantingPrev > 0 && len(a.Events) > 0
}

// hasGap reports whether events are missing between the source's position and the replica's next report, and a part
// needs them.
func (s *source) hasGap() bool {
	to := s.reportedNext
	if len(s.pending) > 0 {
		to = s.pending[0].From
	}
	return s.local && s.next < to && len(s.parts) > 0
}

// feedPending feeds a source with the reports that were kept, up to the next gap.
func (h *Hub) feedPending(s *source) {
	for len(s.pending) > 0 && s.pending[0].From <= s.next {
		a := s.pending[0]
		if s.lacksPrev(a) && a.Next > s.next {
			s.pending = nil // everything up to reportedNext will be pulled
			break
		}
		s.pending = base.DropFirst(s.pending, 1)
		h.feedSource(s, a.Events, a.Next, a.Prev)
	}
	if len(s.pending) == 0 {
		s.pendingBytes = 0
	}
}

// OnReplicaRemoved handles the removal of this node's replica of a range. The source pulls from other replicas from
// then on.
func (h *Hub) OnReplicaRemoved(id base.RangeID) {
	if s := h.sources[id]; s != nil && s.local {
		s.local, s.pending, s.pendingBytes, s.reportedNext = false, nil, 0, 0
		h.cancelRequest(&s.requestID)
		h.pollLater(s)
	}
}

// feedSource advances a source to the revision next, and passes events to its parts. events must have all changes of
// the source's span in [s.next, next).
func (h *Hub) feedSource(s *source, events []*Event, next base.Revision, prev bool) {
	var e *Event
	touched := h.touched
	visit := func(p *part) {
		if e.Revision < p.next {
			return
		}
		p.hold(e)
		if !p.touched {
			p.touched = true
			touched = append(touched, p)
		}
	}
	for _, e = range events {
		if e.Revision >= s.next {
			s.index.match(e.Key, visit)
			s.tail.push(e)
		}
	}
	if next > s.next {
		s.next = next
		if !prev {
			s.tail.prevFrom = next
		}
		s.tail.trim(h.tailBytes())
	}
	for _, p := range touched {
		p.touched = false
		if c := p.cursor; p.attached && c.part.sibling != nil && c.heldBytes > h.cfg.MergeBytes && p.pos() > c.pos() {
			h.detach(p) // the part is too far ahead, and resumes when the other parts have caught up
			h.addWaiting(p, s)
		}
		h.settle(p.cursor)
	}
	h.touched = base.Emptied(touched)
	h.unblock(s)
}

// skip advances a source without events. Parts that need the skipped revisions cannot get them from the source.
func (h *Hub) skip(s *source, to base.Revision) {
	if to > s.next {
		s.next = to
		s.tail.reset(to)
		h.unblock(s)
	}
}

// unblock continues the cursors that a source has blocked.
func (h *Hub) unblock(s *source) {
	if len(s.waiters) == 0 {
		return
	}
	waiters := s.waiters
	s.waiters = nil
	for _, c := range waiters {
		c.blockedBy = nil
	}
	for _, c := range waiters {
		h.settle(c)
	}
	h.restartCloseDelay(s)
}
