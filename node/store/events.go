package store

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/raftgroup"
)

// Appliers publish the events of watched ranges to Observers.Events. Each range has one applier, so its events are in
// order. The applier publishes the position of a replica between two passes, and the events of a pass after it. A
// hibernated replica stays subscribed and need not wake up, because it has no events.

// publisher is an applier's part that publishes events. Only requests is shared; the applier's lock guards it.
type publisher struct {
	of       map[base.RangeID]*subscription
	requests []watchRequest // under the applier's lock
}

// watchRequest changes the subscription of a range. A nil want means that the range's local replica was created,
// replaced or removed.
type watchRequest struct {
	id   base.RangeID
	want *watchhub.Subscription
}

// subscription tracks what was published for a watched range.
type subscription struct {
	prev       bool // include previous versions
	here       bool // the position of a local replica was published
	next       base.Revision
	compacted  base.Revision
	generation base.Generation

	// Accumulated in a pass: the events, and changes of the span.
	events  []*watchhub.Event
	applied bool
	cut     bool
	gap     bool // events are missing, and must be read from the engine
}

// Subscribe subscribes to the events of a range, or cancels the subscription. A subscription also covers local replicas
// that are created later. It starts with the position of the replica; all later events follow. When the replica is
// removed, OnReplicaRemoved follows the last event.
func (s *Store) Subscribe(w watchhub.Subscription) {
	s.worker(w.Range).applier.requestWatch(watchRequest{w.Range, &w})
}

// onReplicaReplaced notifies watches and polls that the range has a different local replica, or none.
func (s *Store) onReplicaReplaced(id base.RangeID) {
	if a := s.worker(id).applier; a.watched.Load() > 0 {
		a.requestWatch(watchRequest{id: id})
	}
	s.polls.check(s, id)
}

func (a *applier) requestWatch(q watchRequest) {
	a.mu.Lock()
	a.publisher.requests = append(a.publisher.requests, q)
	a.mu.Unlock()
	a.cond.Broadcast()
}

// handleWatchRequests updates subscriptions, and publishes the positions of their replicas.
func (a *applier) handleWatchRequests(all []watchRequest) {
	for _, q := range all {
		t := a.publisher.of[q.id]
		switch {
		case q.want == nil && t == nil:
			continue
		case q.want != nil && !q.want.Events:
			delete(a.publisher.of, q.id)
		case q.want != nil && t == nil:
			t = &subscription{prev: q.want.Prev}
			if a.publisher.of == nil {
				a.publisher.of = map[base.RangeID]*subscription{}
			}
			a.publisher.of[q.id] = t
		case q.want != nil:
			t.prev = q.want.Prev
		}
		// Set before the position is read: a replica that is created later then sees the subscription.
		a.watched.Store(int64(len(a.publisher.of)))
		if t != nil && (q.want == nil || q.want.Events) {
			a.publishPosition(q.id, t)
		}
	}
}

// publishPosition publishes the current position of a range's replica, or its removal.
func (a *applier) publishPosition(id base.RangeID, t *subscription) {
	var v *apply.View
	if r := a.s.replica(id); r != nil {
		v = a.s.viewOf(id, r)
	}
	if v == nil {
		if t.here {
			t.here = false
			a.s.notifyRemoved(id)
		}
		return
	}
	t.here, t.next, t.compacted, t.generation = true, v.Counters.Revision+
		1, v.Counters.Compacted, desc.Generation(v.Descriptor)
	a.s.notifyEvents(watchhub.Applied{
		Range:      id,
		Descriptor: v.Descriptor,
		From:       t.next,
		Next:       t.next,
		Prev:       t.prev,
		Compacted:  t.compacted,
	})
}

// enableEvents makes a state machine collect events if the range is watched.
func (a *applier) enableEvents(id base.RangeID, sm *apply.Replica) {
	t := a.publisher.of[id]
	sm.WantEvents(t != nil, t != nil && t.prev)
}

// publishEvents publishes the events of a pass. A range may occur more than once in it.
func (a *applier) publishEvents(queue []raftgroup.Apply, results []apply.Result) {
	if len(a.publisher.of) == 0 {
		return
	}
	for i := range queue {
		if t := a.publisher.of[queue[i].Range]; t != nil {
			t.applied = true
			t.events = append(t.events, results[i].Events...)
			t.cut = t.cut || len(results[i].Splits) > 0
			t.gap = t.gap || len(results[i].Merges) > 0 || results[i].EventsOmitted
			results[i].Events = nil // results are reused and would keep the events in memory
		}
	}
	for i := range queue {
		if t := a.publisher.of[queue[i].Range]; t != nil && t.applied {
			a.publishRange(queue[i].Range, t)
		}
	}
}

// publishRange publishes the events of one range. After a split, the events of the right range are published there.
// After a merge or a bulk deletion, watches see a gap and read the changes from the engine.
func (a *applier) publishRange(id base.RangeID, t *subscription) {
	events, cut, gap := t.events, t.cut, t.gap
	t.events, t.applied, t.cut, t.gap = nil, false, false, false
	r := a.s.replica(id)
	if r == nil {
		return
	}
	v := a.s.viewOf(id, r)
	if v == nil || !t.here {
		return
	}
	next := v.Counters.Revision + 1
	ap := watchhub.Applied{
		Range:      id,
		Descriptor: v.Descriptor,
		From:       t.next,
		Next:       next,
		Prev:       t.prev,
		Events:     events,
		Compacted:  v.Counters.Compacted,
	}
	switch {
	case gap:
		ap.From, ap.Events = next, nil
	case cut:
		ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
		ap.Events = slices.DeleteFunc(events, func(ev *watchhub.Event) bool {
			return !desc.Contains(v.Descriptor, ks, ev.Key)
		})
	case next == t.next && ap.Compacted == t.compacted && t.generation == desc.Generation(v.Descriptor):
		return
	}
	t.next, t.compacted, t.generation = next, ap.Compacted, desc.Generation(v.Descriptor)
	a.s.notifyEvents(ap)
}
