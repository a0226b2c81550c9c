package store

import (
	"context"
	"errors"
	"sync"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
)

// compactor removes the versions below the compaction mark in the background, in small steps. Each replica does this
// independently, because no command or read can see these versions. The progress of a range is stored with its Raft
// state, so a restart does not repeat the work. An installed snapshot may contain such versions and resets the
// progress.
type compactor struct {
	s *Store
	// step is held while a compaction step is read and committed, and while a snapshot is ingested. Otherwise a step
	// that was read before the snapshot could delete a tombstone whose older versions were already removed here but are
	// back with the snapshot: a deleted key would reappear.
	step   sync.Mutex
	wake   chan struct{}      // capacity 1
	await  chan chan struct{} // requests a pass over all ranges, after which the channel is closed
	rate   *rate.Limiter      // in versions read
	ctx    context.Context
	cancel context.CancelFunc
}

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
		s: s, wake: make(chan struct{}, 1), await: make(chan chan struct{}), ctx: ctx, cancel: cancel,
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
		for _, id := range c.s.Ranges() {
			if err := c.compact(id); err != nil && c.ctx.Err() == nil {
				c.s.fatal(err)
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
	done, err := readUint(c.s.eng, keys.RaftCompacted(id))
	if err != nil {
		return err
	}
	r := c.s.replica(id)
	if r == nil {
		return nil
	}
	view := c.s.viewOf(id, r)
	if view == nil || view.Counters.Compacted <= base.Revision(done) || view.Bulk.Below(view.Counters.Compacted) {
		return nil
	}
	mark := view.Counters.Compacted
	var p eval.Progress
	for !p.Done {
		if err := c.s.exec.throttle(c.ctx, c.rate, compactionStep); err != nil {
			return err
		}
		var gone bool
		if p, gone, err = c.stepOne(id, r, view, p.Cursor); err != nil || gone {
			return err
		}
	}
	c.s.notifyApplied(Applied{Range: id}) // the range may be small enough to merge now
	c.s.cfg.Logger.Debug("compacted", "range", id, "revision", mark)
	return nil
}

// stepOne does one compaction step. It returns gone if the replica was removed or replaced by a snapshot, or if its
// span or mark has changed since the start. The range is then compacted from the beginning.
func (c *compactor) stepOne(
	id base.RangeID, r *replica, start *apply.View, cursor []byte,
) (p eval.Progress, gone bool, err error) {
	c.step.Lock()
	defer c.step.Unlock()
	now, err := apply.ReadView(c.s.eng, id) // the published view may lag behind the engine
	var none *base.RangeMoved
	if err != nil && !errors.As(err, &none) {
		return p, false, err
	}
	if err != nil || c.s.replica(id) != r || !desc.SameSpan(now.Descriptor, start.Descriptor) ||
		now.Counters.Compacted != start.Counters.Compacted {
		c.signal()
		return p, true, nil
	}
	span, mark := apply.Spans(start.Descriptor)[1], start.Counters.Compacted
	b := c.s.eng.NewBatch()
	defer b.Close()
	p, err = eval.CompactStep(c.s.eng, b, span, mark, cursor, compactionStep)
	if err == nil && p.Done {
		err = b.Set(keys.RaftCompacted(id), uintBytes(nil, uint64(mark)))
	}
	if err == nil {
		err = b.CommitNoSync()
	}
	return p, false, err
}
