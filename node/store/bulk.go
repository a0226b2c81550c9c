package store

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// bulkDeletes continues the bulk deletions (RFC 8) of ranges led by this node. After an entry is applied, it waits for
// as long as that entry took and proposes the next one, so that other writes have at least half of the range's time,
// however slow the disks are. A new leader finds the deletion in the replicated state and continues it. Late and
// duplicate entries are rejected when they are applied.
type bulkDeletes struct {
	s    *Store
	wake chan struct{} // signaled when a pause ends; capacity 1
	n    atomic.Int64  // number of deletions; an apply reads only this counter while there are none
	mu   sync.Mutex
	of   map[base.RangeID]*bulkDelete // ranges with an unfinished deletion, led here or not
}

// bulkDelete is the next entry of a range's deletion.
type bulkDelete struct {
	revision int64
	start    string
	command  []byte
	earliest base.Instant // end of the pause
	proposed bool         // and its outcome is pending
	at       base.Instant // time of the last proposal, 0 if there was none
}

// follow updates the deletions of a range after an entry was applied or the replica was loaded.
func (b *bulkDeletes) follow(id base.RangeID, v *apply.View) {
	unfinished := v != nil && v.Bulk != nil
	if !unfinished && b.n.Load() == 0 {
		return
	}
	b.mu.Lock()
	next := b.of[id]
	if !unfinished {
		delete(b.of, id)
		b.n.Store(int64(len(b.of)))
		b.mu.Unlock()
		return
	}
	if d := v.Bulk.Oldest(); next == nil || next.revision != d.Revision || next.start != string(d.Start) {
		data, err := proto.Marshal(apply.ContinueDelete(v.Bulk, b.s.cfg.DeleteBytes))
		if err != nil {
			b.mu.Unlock()
			b.s.fatal(err)
			return
		}
		former := next
		next = &bulkDelete{revision: d.Revision, start: string(d.Start), command: data}
		if former != nil && former.at != 0 {
			now := b.s.Now()
			pause := now.Sub(former.at)
			next.earliest = now.Add(pause)
			time.AfterFunc(pause, b.signal)
		}
		b.of[id] = next
		b.n.Store(int64(len(b.of)))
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
// retry repeats failed proposals.
func (b *bulkDeletes) propose(id base.RangeID, next *bulkDelete) {
	if st, ok := b.s.State(id); !ok || st.LeaderNode != b.s.node {
		return
	}
	now := b.s.Now()
	b.mu.Lock()
	if next.proposed || now < next.earliest {
		b.mu.Unlock()
		return
	}
	next.proposed, next.at = true, now
	b.mu.Unlock()
	data := slices.Clone(next.command) // Propose takes ownership
	b.s.Enqueue(raftgroup.Proposal{Range: id, Data: data}, now.Add(base.RequestTimeout), func(proto.Message, error) {
		b.mu.Lock()
		next.proposed = false
		b.mu.Unlock()
	})
}

// retry proposes entries that failed, that were paused, or that the previous leader left.
func (b *bulkDeletes) retry() {
	b.mu.Lock()
	of := maps.Clone(b.of)
	b.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(of)) {
		if !b.s.Has(id) {
			b.follow(id, nil)
			continue
		}
		b.propose(id, of[id])
	}
}
