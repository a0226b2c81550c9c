package ranges

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strconv"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/desc"
)

// watchSizes schedules size checks of the ranges that were written, and merges of those that have been quiet for long
// enough.
func (c *Controller) watchSizes() {
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-periodic.After(c.cfg.Node, sizeInterval):
		}
		if c.policies.Load() == nil {
			continue // the written ranges remain listed until their limits are known
		}
		written, quiet := c.writtenAndQuiet()
		for _, id := range written {
			c.addWork(id, func(w *work) { w.checkSize = true })
		}
		for _, id := range quiet {
			c.addWork(id, func(w *work) { w.tryMerge = true })
		}
	}
}

// writtenAndQuiet returns the ranges that were written since the previous call, and those whose last write was long
// enough ago for a merge. It returns a range as quiet once, and again only after another write.
func (c *Controller) writtenAndQuiet() (written, quiet []base.RangeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	written = slices.Sorted(maps.Keys(c.written))
	for _, id := range written {
		c.quietTicks[id] = 0
	}
	for _, id := range slices.Sorted(maps.Keys(c.quietTicks)) {
		if _, justWritten := c.written[id]; justWritten {
			continue
		}
		c.quietTicks[id]++
		if c.quietTicks[id] < mergeIdleChecks || c.store.Rate(id) >= mergeMaxRate {
			continue // if the range is being read, check again at the next tick
		}
		delete(c.quietTicks, id)
		quiet = append(quiet, id)
	}
	clear(c.written)
	return written, quiet
}

// checkSize measures a range led by this node, records the size for its scheduler, and splits the range if it is too
// large. The halves are checked again, as they may still be too large.
func (c *Controller) checkSize(ctx context.Context, id base.RangeID) error {
	view := c.store.View(id)
	if view == nil {
		return nil
	}
	bytes, err := c.size(view.Descriptor)
	if err != nil {
		return err
	}
	c.reports.SetSize(id, bytes)
	limits := c.splitLimits(view.Descriptor)
	if !desc.CanSplit(view.Descriptor) || !limits.BySize || bytes < limits.Bytes {
		return nil
	}
	key, err := c.store.FindSplitKey(ctx, view.Descriptor)
	if err != nil || key == nil {
		return err // a range with a single key is not split, however large it is
	}
	assert.Debug(desc.Contains(view.Descriptor, base.KeyspaceID(view.Descriptor.KeyspaceId), key),
		"the split key lies outside the range")
	done, err := c.split(ctx, view.Descriptor, key)
	if err != nil {
		return err
	}
	if done {
		c.splits.size.Add(1)
		c.cfg.Logger.Info("range split", "reason", "size", "range", id, "bytes", bytes, "at", printable(key))
	}
	c.addWork(id, func(w *work) { w.checkSize = true })
	return nil
}

// split splits a range at key. It returns false if the range has changed in the meantime.
func (c *Controller) split(ctx context.Context, d *metapb.RangeDescriptor, key []byte) (done bool, err error) {
	err = c.keyspaces.SplitNow(ctx, d, key)
	var stale *base.StaleGeneration
	if errors.As(err, &stale) {
		return false, nil
	}
	return err == nil, err
}

// printable formats a key for the log.
func printable(key []byte) string {
	if len(key) > maxLoggedKeyBytes {
		return strconv.Quote(string(key[:maxLoggedKeyBytes])) + "…"
	}
	return strconv.Quote(string(key))
}

// maxLoggedKeyBytes is the maximum length of a key in the log.
const maxLoggedKeyBytes = 64
