package store

import (
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// syncer waits until batches are durable, in order, and notifies the loop. It runs beside the worker, so that the next
// pass can be prepared during a sync; everything written meanwhile shares the next sync.
type syncer struct {
	store   *Store
	mailbox *mailbox

	waitingSince atomic.Int64 // pendingSync.began of the current wait; 0 between waits

	mu      sync.Mutex
	cond    sync.Cond
	queue   []pendingSync // bounded by Raft's limit for uncommitted entries
	stopped bool
}

type pendingSync struct {
	seq   uint64
	wait  func() error // nil if only the earlier batches need to be durable
	began base.Instant // when the batch was written
	// Batches with probe or onDurable set come from Store.syncWrite, and not from the loop. A probe only tests that the
	// disk works.
	probe     bool
	onDurable func() // called when the batch is durable
}

// loopWaits reports whether the loop waits for the batch.
func (p *pendingSync) loopWaits() bool { return !p.probe && p.onDurable == nil }

func newSyncer(s *Store, box *mailbox) *syncer {
	y := &syncer{store: s, mailbox: box}
	y.cond.L = &y.mu
	return y
}

func (y *syncer) put(p pendingSync) {
	y.mu.Lock()
	y.queue = append(y.queue, p)
	y.mu.Unlock()
	y.cond.Signal()
}

func (y *syncer) stop() {
	y.mu.Lock()
	y.stopped = true
	y.mu.Unlock()
	y.cond.Signal()
}

// run is the syncer's goroutine. After a call of stop, it still waits for the queued batches, because waiting is what
// closes them.
func (y *syncer) run() {
	var spare []pendingSync
	for {
		y.mu.Lock()
		for len(y.queue) == 0 && !y.stopped {
			y.cond.Wait()
		}
		if len(y.queue) == 0 {
			y.mu.Unlock()
			return
		}
		queue := y.queue
		y.queue = spare[:0]
		y.mu.Unlock()
		// Report each batch as soon as it is durable, so that the entries of the first batch do not wait for the sync
		// of the last.
		for i, p := range queue {
			if p.wait != nil {
				y.waitingSince.Store(int64(p.began))
				if err := p.wait(); err != nil {
					y.store.fatal(err)
					return
				}
				y.waitingSince.Store(0)
				y.store.syncs.Record(y.store.Now().Sub(p.began))
				y.store.supports.onSynced(p.began, p.probe)
			}
			if p.onDurable != nil {
				p.onDurable()
			}
			if !p.loopWaits() {
				continue
			}
			if i+1 < len(queue) && queue[i+1].wait == nil && queue[i+1].loopWaits() {
				continue // the next batch needs no sync, and its report covers this one
			}
			y.mailbox.put(func(ev *raftgroup.Events) { ev.Durable = append(ev.Durable, raftgroup.Durable{Seq: p.seq}) })
		}
		spare = queue
	}
}

// syncHangs reports whether any loop has been waiting for a single sync for at least hungSyncTimeout. Syncs of other
// files may succeed meanwhile, but the ranges of that loop apply nothing.
func (s *Store) syncHangs(now base.Instant) bool {
	for _, w := range s.workers {
		if since := base.Instant(w.syncer.waitingSince.Load()); since != 0 && now.Sub(since) >= hungSyncTimeout {
			return true
		}
	}
	return false
}
