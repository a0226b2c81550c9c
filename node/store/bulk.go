package store

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// bulkDeletes drives the bulk deletions of the ranges that this node leads. A bulk deletion is too large for one log
// entry, so it is spread over many entries (docs/design/storage.md). After an entry is applied, the leader
// pauses for as long as that entry took, and then proposes the next. So other writes get at least half of the range's
// time, however slow the disks are.
//
// A new leader finds the deletion in the replicated state and continues it. Late and duplicate entries are rejected
// when they are applied.
type bulkDeletes struct {
	store   *Store
	wake    chan struct{} // signaled when a pause ends; capacity 1
	count   atomic.Int64  // len(byRange), so that appliers can skip the lock while it is 0
	mu      sync.Mutex
	byRange map[base.RangeID]*bulkDeleteStep // ranges with an unfinished deletion, led here or not
}

// bulkDeleteStep is the next log entry to propose for a range's bulk deletion.
type bulkDeleteStep struct {
	revision   int64
	start      string
	command    []byte
	earliest   base.Instant // end of the pause
	proposed   bool         // the entry is proposed, and its outcome is pending
	proposedAt base.Instant // time of the last proposal, 0 if there was none
}

// track updates the deletions of a range after an entry was applied or the replica was loaded.
func (b *bulkDeletes) track(id base.RangeID, v *apply.View) {
	unfinished := v != nil && v.Bulk != nil
	if !unfinished && b.count.Load() == 0 {
		return
	}
	b.mu.Lock()
	assert.Debug(b.count.Load() == int64(len(b.byRange)), "the count of bulk deletions is outdated")
	next := b.byRange[id]
	if !unfinished {
		delete(b.byRange, id)
		b.count.Store(int64(len(b.byRange)))
		b.mu.Unlock()
		return
	}
	if d := v.Bulk.Oldest(); next == nil || next.revision != d.Revision || next.start != string(d.Start) {
		data, err := proto.Marshal(apply.ContinueDelete(v.Bulk, b.store.cfg.DeleteBytes))
		if err != nil {
			b.mu.Unlock()
			b.store.fatal(err)
			return
		}
		former := next
		next = &bulkDeleteStep{revision: d.Revision, start: string(d.Start), command: data}
		if former != nil && former.proposedAt != 0 {
			now := b.store.Now()
			pause := now.Sub(former.proposedAt)
			next.earliest = now.Add(pause)
			time.AfterFunc(pause, b.signal)
		}
		b.byRange[id] = next
		b.count.Store(int64(len(b.byRange)))
	}
	b.mu.Unlock()
	b.propose(id, next)
}

// signal wakes the goroutine that calls retry.
func (b *bulkDeletes) signal() {
	select {
	case b.wake <- struct{}{}:
	default:
	}
}

// propose proposes the next entry, if this node leads the range, the pause is over, and the entry is not proposed yet.
// If the proposal fails, the retry method repeats it.
func (b *bulkDeletes) propose(id base.RangeID, next *bulkDeleteStep) {
	if st, ok := b.store.State(id); !ok || st.LeaderNode != b.store.node {
		return
	}
	now := b.store.Now()
	b.mu.Lock()
	if next.proposed || now < next.earliest {
		b.mu.Unlock()
		return
	}
	next.proposed, next.proposedAt = true, now
	b.mu.Unlock()
	data := slices.Clone(next.command) // Enqueue takes ownership
	deadline := now.Add(base.RequestTimeout)
	b.store.Enqueue(raftgroup.Proposal{Range: id, Data: data}, deadline, func(proto.Message, error) {
		b.mu.Lock()
		assert.Debug(next.proposed, "a step of a bulk deletion has two outcomes")
		next.proposed = false
		b.mu.Unlock()
	})
}

// retry proposes entries that failed, that were paused, or that the previous leader never proposed.
func (b *bulkDeletes) retry() {
	b.mu.Lock()
	deletions := maps.Clone(b.byRange)
	b.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(deletions)) {
		if !b.store.Has(id) {
			b.track(id, nil)
			continue
		}
		b.propose(id, deletions[id])
	}
}
