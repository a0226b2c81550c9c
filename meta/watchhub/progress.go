package watchhub

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Progress requests a progress notification for all watches of a stream: the revision up to which every event was sent
// to each of them. It is sent once all watches have passed the revisions that their ranges were known to be at in the
// step after the request. A watch whose start revision lies in the future holds it back until then, and so does one
// that resumed on a node that lags. A stream without watches gets none, as in etcd; requests of a stream that still
// waits for one are answered together.
//
// The revisions of a watch's responses never decrease, and a notification for all counts as a response to each.
func (h *Hub) Progress(id StreamID) {
	st := h.streams[id]
	if st == nil || len(st.list) == 0 {
		return
	}
	st.askedNew = true
	if !st.asking {
		st.asking = true
		h.asking = append(h.asking, st)
	}
}

// raiseWanted determines the revision that the watches of a stream have to pass. It runs once per step, however many
// requests there were.
func (h *Hub) raiseWanted(st *stream) {
	st.askedNew = false
	st.wanted = max(st.wanted, st.notified)
	for _, w := range st.list {
		st.wanted = max(st.wanted, w.known()-1)
	}
	st.seen = 0
	for _, w := range st.list {
		h.drive(w, st.wanted)
	}
}

// drive closes the quiet ranges of a watch up to a revision.
func (h *Hub) drive(w *watch, to base.Revision) {
	if c := w.cursor; c != nil && w.flags&created != 0 && c.goal < to {
		c.goal = to
		h.wait(c)
	}
}

// known returns the revision after the highest that any range of the watch is known to have reached.
func (w *watch) known() (r base.Revision) {
	if c := w.cursor; c != nil && w.flags&created != 0 {
		for p := &c.part; p != nil; p = p.sibling {
			if p.source != nil {
				r = max(r, p.source.next)
			}
		}
	}
	return r
}

// floor returns the lowest position at which progress may be reported to a watch: one that is not below its start
// revision, the events that it was sent, or the revision of any response so far.
func (w *watch) floor() base.Revision { return max(w.next, w.lastSent+1, w.stream.notified+1) }

// reached returns the revision below which everything was sent to a watch. It reports false while that is below the
// floor. A parked watch has events to come.
func (w *watch) reached() (base.Revision, bool) {
	if w.cursor == nil {
		return 0, false
	}
	at := min(w.cursor.pos(), w.known())
	return at, at >= w.floor()
}

// sendProgress answers the requests for progress of streams whose watches have advanced far enough.
func (h *Hub) sendProgress() {
	h.asking = slices.DeleteFunc(h.asking, func(st *stream) bool {
		switch {
		case st.gone:
		case len(st.list) == 0:
			st.asking = false
		default:
			if st.askedNew {
				h.raiseWanted(st)
			}
			return !st.full && st.owner == nil && h.answerProgress(st)
		}
		return true
	})
}

// answerProgress sends a stream its progress notification if all watches have passed the wanted revision. If the
// watched ranges are written to continuously, there may be no revision that is true of all watches and not below what
// some were sent: then each watch gets its own.
func (h *Hub) answerProgress(st *stream) bool {
	low, high := base.Revision(math.MaxInt64), base.Revision(0)
	for ; st.seen < len(st.list); st.seen++ { // those before were found to have passed it
		if w := st.list[st.seen]; w.flags&created != 0 && !h.passed(w) {
			return false
		}
	}
	for i, w := range st.list {
		if w.flags&created == 0 {
			continue
		}
		at, ok := w.reached()
		if !ok { // it has since joined a cursor that is slightly behind
			st.seen = i
			return false
		}
		low, high = min(low, at), max(high, w.floor())
	}
	if high == 0 {
		return false // none is created
	}
	st.asking = false
	if low >= high {
		st.notified = low - 1
		h.emit(st, Out{Kind: Progress, Watch: -1, Revision: st.notified})
		return true
	}
	for _, w := range st.list {
		if at, ok := w.reached(); ok && w.flags&created != 0 {
			h.respond(w, Out{Kind: Progress, Revision: at - 1})
		}
	}
	return true
}

// passed reports whether a watch has passed the revision for which its stream requested progress.
func (h *Hub) passed(w *watch) bool {
	at, ok := w.reached()
	if ok && at > w.stream.wanted {
		return true
	}
	h.drive(w, max(w.stream.wanted, min(w.floor(), w.known())-1))
	return false
}

// tick sends progress notifications to the watches of a stream that asked for them, if nothing was sent to them since
// the last tick. Those that are behind get none, as in etcd.
func (h *Hub) tick(st *stream) {
	st.ticking = false
	any := false
	for _, w := range st.list {
		if w.flags&progress == 0 {
			continue
		}
		any = true
		if c := w.cursor; w.flags&(created|busy) == created && c != nil && c.detached == 0 &&
			c.held == 0 && !st.full && st.owner == nil {
			if at, ok := w.reached(); ok {
				h.respond(w, Out{Kind: Progress, Revision: at - 1})
			}
		}
		w.flags &^= busy
	}
	if any && !st.gone {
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
		if !st.gone {
			h.tick(st)
		}
	})
}
