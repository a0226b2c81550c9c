package store

import (
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/raftgroup"
)

// Appliers publish the events of watched ranges to Observers.Events. Each range has one applier, so its events are in
// order. A subscription begins with the replica's position: its descriptor, next revision and compaction mark. The
// applier publishes positions between passes, and events at the end of the pass that produced them. A hibernated
// replica stays subscribed and need not wake up, because it has no events.

// publisher holds an applier's subscriptions.
type publisher struct {
	byRange  map[base.RangeID]*subscription // used only by the applier's goroutine
	requests []watchRequest                 // under the applier's lock
}

// watchRequest changes the subscription of a range. A nil want means that the range's local replica was created,
// replaced or removed.
type watchRequest struct {
	id   base.RangeID
	want *watchhub.Subscription
}

// subscription tracks what was published for a watched range.
type subscription struct {
	withPrev   bool // include previous versions
	hasReplica bool // the position of a local replica was published
	next       base.Revision
	compacted  base.Revision
	generation base.Generation

	// The following fields accumulate during a pass.
	events  []*watchhub.Event
	applied bool // the pass has applied entries of the range
	split   bool // the range has split, so some events may lie outside its span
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
	s.polls.resolveReady(s, id)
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
		sub := a.publisher.byRange[q.id]
		switch {
		case q.want == nil && sub == nil:
			continue
		case q.want != nil && !q.want.Events:
			delete(a.publisher.byRange, q.id)
		case q.want != nil && sub == nil:
			sub = &subscription{withPrev: q.want.Prev}
			if a.publisher.byRange == nil {
				a.publisher.byRange = map[base.RangeID]*subscription{}
			}
			a.publisher.byRange[q.id] = sub
		case q.want != nil:
			sub.withPrev = q.want.Prev
		}
		// Set before the position is read: a replica that is created later then sees the subscription.
		a.watched.Store(int64(len(a.publisher.byRange)))
		if sub != nil && (q.want == nil || q.want.Events) {
			a.publishPosition(q.id, sub)
		}
	}
}

// publishPosition publishes the current position of a range's replica, or its removal.
func (a *applier) publishPosition(id base.RangeID, sub *subscription) {
	var v *apply.View
	if r := a.store.replica(id); r != nil && !a.store.quarantine.Has(id) {
		v = a.store.viewOf(id, r)
	}
	if v == nil {
		if sub.hasReplica {
			sub.hasReplica = false
			a.store.notifyRemoved(id)
		}
		return
	}
	sub.hasReplica, sub.next = true, v.Counters.Revision+1
	sub.compacted, sub.generation = v.Counters.Compacted, desc.Generation(v.Descriptor)
	a.store.notifyEvents(watchhub.Applied{
		Range:      id,
		Descriptor: v.Descriptor,
		From:       sub.next,
		Next:       sub.next,
		Prev:       sub.withPrev,
		Compacted:  sub.compacted,
	})
}

// enableEvents makes a state machine collect events if the range is watched.
func (a *applier) enableEvents(id base.RangeID, sm *apply.Replica) {
	sub := a.publisher.byRange[id]
	sm.WantEvents(sub != nil, sub != nil && sub.withPrev)
}

// publishEvents publishes the events of a pass. A range may occur more than once in it.
func (a *applier) publishEvents(queue []raftgroup.Apply, results []apply.Result) {
	if len(a.publisher.byRange) == 0 {
		return
	}
	for i := range queue {
		if sub := a.publisher.byRange[queue[i].Range]; sub != nil {
			assert.Debug(sub.applied || len(sub.events) == 0, "the events of an earlier pass were not published")
			sub.applied = true
			sub.events = append(sub.events, results[i].Events...)
			sub.split = sub.split || len(results[i].Splits) > 0
			sub.gap = sub.gap || len(results[i].Merges) > 0 || results[i].EventsOmitted
			results[i].Events = nil // results are reused and would keep the events in memory
		}
	}
	for i := range queue {
		if sub := a.publisher.byRange[queue[i].Range]; sub != nil && sub.applied {
			a.publishRange(queue[i].Range, sub)
		}
	}
}

// publishRange publishes the events of one range. After a split, it omits the events whose keys now belong to the right
// range. After a merge or a bulk deletion, watches see a gap and read the changes from the engine.
func (a *applier) publishRange(id base.RangeID, sub *subscription) {
	events, split, gap := sub.events, sub.split, sub.gap
	sub.events, sub.applied, sub.split, sub.gap = nil, false, false, false
	r := a.store.replica(id)
	if r == nil {
		return
	}
	v := a.store.viewOf(id, r)
	if v == nil || !sub.hasReplica {
		return
	}
	next := v.Counters.Revision + 1
	assert.Debug(next >= sub.next, "the position of a watched range goes back")
	assert.Debug(gap || len(events) == 0 || events[0].Revision >= sub.next,
		"an event lies before the position that watches already have")
	assert.Debug(gap || len(events) == 0 || events[len(events)-1].Revision < next,
		"an event is published before readers can see its revision")
	ap := watchhub.Applied{
		Range:      id,
		Descriptor: v.Descriptor,
		From:       sub.next,
		Next:       next,
		Prev:       sub.withPrev,
		Events:     events,
		Compacted:  v.Counters.Compacted,
	}
	switch {
	case gap:
		ap.From, ap.Events = next, nil
	case split:
		ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
		ap.Events = slices.DeleteFunc(events, func(ev *watchhub.Event) bool {
			return !desc.Contains(v.Descriptor, ks, ev.Key)
		})
	case next == sub.next && ap.Compacted == sub.compacted && sub.generation == desc.Generation(v.Descriptor):
		return
	}
	sub.next, sub.compacted, sub.generation = next, ap.Compacted, desc.Generation(v.Descriptor)
	a.store.notifyEvents(ap)
}
