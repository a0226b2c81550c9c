package watchhub

import "github.com/cairndb/cairn/internal/base"

// The create requests of a stream are answered in request order, as in etcd, because a client that sends several at
// once matches the answers by their order. A request may have to wait until its range is looked up. The answers to
// later requests are then held back. When their turn comes, their watches start in the same way as parked watches
// resume.

// creation is an unanswered create request.
type creation struct {
	watch *watch // nil if it was refused or canceled
	span  span
	outs  []Out // the answer; empty while it is unknown
}

// queueCreate queues the create of a watch.
func (st *stream) queueCreate(w *watch, watched span) {
	w.createSeq = st.firstCreateSeq + uint32(len(st.creating))
	st.creating = append(st.creating, creation{watch: w, span: watched})
}

// creation returns the unanswered create of a watch.
func (st *stream) creation(w *watch) *creation { return &st.creating[w.createSeq-st.firstCreateSeq] }

// answerCreate answers the create of a watch. It returns false if earlier creates are unanswered; until then the watch
// has no cursor.
func (h *Hub) answerCreate(w *watch, revision base.Revision) bool {
	if w.flags&created != 0 {
		return true
	}
	st, out := w.stream, Out{Kind: Created, Watch: w.id, Revision: revision}
	if w.createSeq == st.firstCreateSeq {
		w.flags |= created
		w.lastSent = revision
		h.emit(st, out)
		h.completeCreates(st, revision)
		return true
	}
	if next := st.creation(w); len(next.outs) == 0 {
		next.outs = []Out{out}
		if w.cursor != nil {
			h.removeFromCursor(w)
		}
	}
	return false
}

// refuse answers a create that is invalid.
func (h *Hub) refuse(st *stream, o Out) {
	if len(st.creating) == 0 {
		h.emit(st, o)
		return
	}
	st.creating = append(st.creating, creation{outs: []Out{o}})
}

// completeCreates removes the first create request of a stream, which was just answered at the given revision. It then
// sends the held-back answers of the following requests, until it reaches a request without an answer.
func (h *Hub) completeCreates(st *stream, revision base.Revision) {
	for {
		st.firstCreateSeq++
		st.creating = base.DropFirst(st.creating, 1)
		if len(st.creating) == 0 || len(st.creating[0].outs) == 0 {
			return
		}
		next := st.creating[0]
		for _, o := range next.outs {
			revision = max(revision, o.Revision)
			if o.Kind == Canceled {
				o.Revision = revision // the request may have been refused before any revision was known
			}
			h.emit(st, o)
		}
		if w := next.watch; w != nil {
			w.flags |= created
			w.lastSent = next.outs[0].Revision
			if h.refuseCompacted(w, next.span) {
				continue
			}
			w.flags |= parked
			st.parked = append(st.parked, parkedWatch{w, next.span})
			h.resume(st)
		}
	}
}
