package watchhub

import "github.com/cairndb/cairn/internal/base"

// The creates of a stream are answered in request order, as in etcd: a client that sends several at once matches the
// answers by order. The range of a watch may have to be looked up first. Later creates of the stream that could be
// answered wait for it, with their answers. Their watches then start like parked ones that resume.

// creation is an unanswered create.
type creation struct {
	watch *watch // nil if it was refused or canceled
	span  span
	outs  []Out // the answer; empty while it is unknown
}

// queueCreate queues the create of a watch.
func (st *stream) queueCreate(w *watch, in span) {
	w.turn = st.turn + uint32(len(st.creating))
	st.creating = append(st.creating, creation{watch: w, span: in})
}

// creation returns the unanswered create of a watch.
func (st *stream) creation(w *watch) *creation { return &st.creating[w.turn-st.turn] }

// answerCreate answers the create of a watch. It returns false if earlier creates are unanswered; until then the watch
// has no cursor.
func (h *Hub) answerCreate(w *watch, at base.Revision) bool {
	if w.flags&created != 0 {
		return true
	}
	st, out := w.stream, Out{Kind: Created, Watch: w.id, Revision: at}
	if w.turn == st.turn {
		w.flags |= created
		w.lastSent = at
		h.emit(st, out)
		h.completeCreates(st, at)
		return true
	}
	if next := st.creation(w); len(next.outs) == 0 {
		next.outs = []Out{out}
		if w.cursor != nil {
			h.withdraw(w)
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

// completeCreates completes the first create of a stream, which was answered at revision at, and those after it up to
// the first whose answer is unknown.
func (h *Hub) completeCreates(st *stream, at base.Revision) {
	for {
		st.turn++
		if st.creating = base.Without(st.creating, 1); len(st.creating) == 0 || len(st.creating[0].outs) == 0 {
			return
		}
		next := st.creating[0]
		for _, o := range next.outs {
			if at = max(at, o.Revision); o.Kind == Canceled {
				o.Revision = at // also if it was refused before any revision was known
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
			st.parked = append(st.parked, parking{w, next.span})
			h.resume(st)
		}
	}
}
