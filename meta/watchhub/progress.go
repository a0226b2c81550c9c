package watchhub

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Progress requests a progress notification for all watches of a stream. The notification carries a revision up to
// which every event was sent to each watch.
//
// The next step determines the highest known revision of the watched ranges, and the notification is sent once all
// watches have passed that revision. It is delayed further while any watch starts at a revision that this node has not
// seen yet. As in etcd, a stream without watches gets no notification. Several pending requests of a stream are
// answered together.
//
// The revisions of a watch's responses never decrease. A notification for the whole stream counts as a response to each
// of its watches.
func (h *Hub) Progress(id StreamID) {
	st := h.streams[id]
	if st == nil || len(st.watches) == 0 {
		return
	}
	st.targetStale = true
	if !st.progressPending {
		st.progressPending = true
		h.awaitingProgress = append(h.awaitingProgress, st)
	}
}

// raiseProgressTarget determines the revision that the watches of a stream have to pass. It runs once per step, however
// many requests there were.
func (h *Hub) raiseProgressTarget(st *stream) {
	st.targetStale = false
	st.progressTarget = max(st.progressTarget, st.notified)
	for _, w := range st.watches {
		st.progressTarget = max(st.progressTarget, w.highestSourceNext()-1)
	}
	st.passedCount = 0
	for _, w := range st.watches {
		h.advanceTo(w, st.progressTarget)
	}
}

// advanceTo makes a watch's cursor pass a revision even if nothing is written, by raising the revisions of its idle
// ranges (closing.go).
func (h *Hub) advanceTo(w *watch, to base.Revision) {
	if c := w.cursor; c != nil && w.flags&created != 0 && c.progressTarget < to {
		c.progressTarget = to
		h.updateBlocker(c)
	}
}

// highestSourceNext returns the highest next revision among the sources of a watch.
func (w *watch) highestSourceNext() (r base.Revision) {
	if c := w.cursor; c != nil && w.flags&created != 0 {
		for p := &c.part; p != nil; p = p.sibling {
			if p.source != nil {
				r = max(r, p.source.next)
			}
		}
	}
	return r
}

// floor returns the lowest position at which progress may be reported to a watch. A lower position would contradict the
// watch's start revision, or a response that it has already received.
func (w *watch) floor() base.Revision { return max(w.next, w.lastSent+1, w.stream.notified+1) }

// reached returns the revision below which all events were sent to a watch, and whether progress may be reported at
// that position. The result is false below the floor, and for a parked watch, which has unsent events.
func (w *watch) reached() (base.Revision, bool) {
	if w.cursor == nil {
		return 0, false
	}
	at := min(w.cursor.pos(), w.highestSourceNext())
	return at, at >= w.floor()
}

// sendProgress answers the requests for progress of streams whose watches have advanced far enough.
func (h *Hub) sendProgress() {
	h.awaitingProgress = slices.DeleteFunc(h.awaitingProgress, func(st *stream) bool {
		switch {
		case st.closed:
		case len(st.watches) == 0:
			st.progressPending = false
		default:
			if st.targetStale {
				h.raiseProgressTarget(st)
			}
			return !st.full && st.owner == nil && h.answerProgress(st)
		}
		return true
	})
}

// answerProgress sends a stream its progress notification if all watches have passed progressTarget, and reports
// whether it did. Under continuous writes, one watch may already have been sent a revision that another has not
// reached. No single revision is valid for the stream then, so each watch gets its own notification.
func (h *Hub) answerProgress(st *stream) bool {
	low, high := base.Revision(math.MaxInt64), base.Revision(0)
	// Skip the watches that an earlier call found to have passed.
	for ; st.passedCount < len(st.watches); st.passedCount++ {
		if w := st.watches[st.passedCount]; w.flags&created != 0 && !h.passed(w) {
			return false
		}
	}
	for i, w := range st.watches {
		if w.flags&created == 0 {
			continue
		}
		at, ok := w.reached()
		if !ok { // the watch has since joined a cursor that is slightly behind
			st.passedCount = i
			return false
		}
		low, high = min(low, at), max(high, w.floor())
	}
	if high == 0 {
		return false // no watch has been created yet
	}
	st.progressPending = false
	if low >= high {
		st.notified = low - 1
		h.emit(st, Out{Kind: Progress, Watch: -1, Revision: st.notified})
		return true
	}
	for _, w := range st.watches {
		if at, ok := w.reached(); ok && w.flags&created != 0 {
			h.respond(w, Out{Kind: Progress, Revision: at - 1})
		}
	}
	return true
}

// passed reports whether a watch has passed the revision for which its stream requested progress.
func (h *Hub) passed(w *watch) bool {
	at, ok := w.reached()
	if ok && at > w.stream.progressTarget {
		return true
	}
	h.advanceTo(w, max(w.stream.progressTarget, min(w.floor(), w.highestSourceNext())-1))
	return false
}

// tick sends progress notifications to the watches of a stream that asked for them, if nothing was sent to them since
// the last tick. Those that are behind get none, as in etcd.
func (h *Hub) tick(st *stream) {
	st.ticking = false
	anyWantsProgress := false
	for _, w := range st.watches {
		if w.flags&progress == 0 {
			continue
		}
		anyWantsProgress = true
		if c := w.cursor; w.flags&(created|sentSinceTick) == created && c != nil && c.detached == 0 &&
			c.heldEvents == 0 && !st.full && st.owner == nil {
			if at, ok := w.reached(); ok {
				h.respond(w, Out{Kind: Progress, Revision: at - 1})
			}
		}
		w.flags &^= sentSinceTick
	}
	if anyWantsProgress && !st.closed {
		h.scheduleTick(st)
	}
}

// scheduleTick schedules the next tick of a stream, with jitter.
func (h *Hub) scheduleTick(st *stream) {
	if st.ticking {
		return
	}
	st.ticking = true
	every := h.cfg.ProgressInterval
	h.timers.later(every+jitter(h.cfg.Rand, every/10), func() {
		if !st.closed {
			h.tick(st)
		}
	})
}
