package store

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
)

// compactor removes the versions below a range's compaction mark (its compacted revision) in the background, in small
// steps. Each replica does this independently, because no command or read can see these versions. The progress of a
// range is stored with its Raft state, so a restart does not repeat the work. An installed snapshot may contain such
// versions and resets the progress.
type compactor struct {
	store *Store
	// stepMu is held while a compaction step reads and commits, and while a snapshot is ingested. A snapshot can bring
	// back old versions of a key that this replica had already removed. A step that had read before the snapshot could
	// then delete only the key's tombstone, and the deleted key would reappear.
	stepMu sync.Mutex
	wake   chan struct{}      // capacity 1
	await  chan chan struct{} // requests a pass over all ranges, after which the channel is closed
	rate   *rate.Limiter      // limits the versions read per second
	ctx    context.Context
	cancel context.CancelFunc

	finished atomic.Uint64
}

// CompactionsFinished returns how often the store has removed the compacted history of a range since its start.
func (s *Store) CompactionsFinished() uint64 { return s.compactor.finished.Load() }

// AwaitCompaction waits until the versions below the applied compaction marks are removed. It does not wait for a range
// that changes meanwhile, or is in the middle of a bulk deletion.
func (s *Store) AwaitCompaction(ctx context.Context) error {
	c, done := s.compactor, make(chan struct{})
	for request := c.await; ; request = nil {
		select {
		case request <- done:
		case <-done:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		case <-c.ctx.Done():
			return c.ctx.Err()
		}
	}
}

func newCompactor(s *Store) *compactor {
	ctx, cancel := context.WithCancel(context.Background())
	return &compactor{
		store: s, wake: make(chan struct{}, 1), await: make(chan chan struct{}), ctx: ctx, cancel: cancel,
		rate: rate.NewLimiter(compactionVersionsPerSecond, 2*compactionStep),
	}
}

// signal wakes the compactor.
func (c *compactor) signal() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// run is the compactor's goroutine.
func (c *compactor) run() {
	c.signal() // a restart may have interrupted a compaction
	for {
		var done chan struct{}
		select {
		case <-c.wake:
		case done = <-c.await:
		case <-c.ctx.Done():
			return
		}
		for _, id := range c.store.Ranges() {
			if err := c.compact(id); err != nil && c.ctx.Err() == nil {
				c.store.fatal(err)
				return
			}
		}
		if done != nil {
			close(done)
		}
	}
}

// compact compacts one range up to its compaction mark.
func (c *compactor) compact(id base.RangeID) error {
	r := c.store.replica(id)
	if r == nil || r.compactionMark.Load() <= 0 { // the mark is -1 before the first compaction
		return nil
	}
	compactedUpTo, err := readUint(c.store.eng, keys.RaftCompacted(id))
	if err != nil || r.compactionMark.Load() <= int64(compactedUpTo) {
		return err
	}
	view := c.store.viewOf(id, r)
	if view == nil || view.Counters.Compacted <= base.Revision(compactedUpTo) ||
		view.Bulk.UnfinishedAt(view.Counters.Compacted) {
		return nil
	}
	mark := view.Counters.Compacted
	var p eval.Progress
	for !p.Done {
		if err := c.store.exec.throttle(c.ctx, c.rate, compactionStep); err != nil {
			return err
		}
		var stale bool
		if p, stale, err = c.stepOne(id, r, view, p.Cursor); err != nil || stale {
			return err
		}
	}
	c.finished.Add(1)
	c.store.notifyApplied(Applied{Range: id}) // the range may be small enough to merge now
	c.store.cfg.Logger.Debug("compacted", "range", id, "revision", mark)
	return nil
}

// stepOne does one compaction step. It reports stale if the replica was removed or replaced by a snapshot, or if its
// span or compaction mark differs from that in startView. The compaction of the range then begins again.
func (c *compactor) stepOne(
	id base.RangeID, r *replica, startView *apply.View, cursor []byte,
) (p eval.Progress, stale bool, err error) {
	c.stepMu.Lock()
	defer c.stepMu.Unlock()
	current, err := apply.ReadView(c.store.eng, id) // the published view may lag behind the engine
	var moved *base.RangeMoved
	if err != nil && !errors.As(err, &moved) {
		return p, false, err
	}
	if err != nil || c.store.replica(id) != r || !desc.SameSpan(current.Descriptor, startView.Descriptor) ||
		current.Counters.Compacted != startView.Counters.Compacted {
		c.signal()
		return p, true, nil
	}
	span, mark := apply.Spans(startView.Descriptor)[1], startView.Counters.Compacted
	assert.That(mark <= current.Counters.Compacted, "the compactor removes versions that are still readable")
	b := c.store.eng.NewBatch()
	defer b.Close()
	p, err = eval.CompactStep(c.store.eng, b, span, mark, cursor, compactionStep)
	if err == nil && p.Done {
		err = b.Set(keys.RaftCompacted(id), appendUint64(nil, uint64(mark)))
	}
	if err == nil {
		err = b.CommitNoSync()
	}
	return p, false, err
}
