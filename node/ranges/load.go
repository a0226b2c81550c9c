package ranges

import (
	"context"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/node/store"
)

// watchLoads schedules visits of the ranges that serve too many requests. The store measures the load and finds the
// best split key (meta/load).
func (c *Controller) watchLoads() {
	threshold := func(d *metapb.RangeDescriptor) float64 { return c.splitLimits(d).Load }
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-periodic.After(c.cfg.Node, store.LoadInterval):
		}
		for _, hot := range c.store.MeasureLoads(threshold) {
			c.addWork(base.RangeID(hot.Descriptor.RangeId), func(w *work) { w.hot = &hot })
		}
		c.reports.SetRates(c.store.Rates())
	}
}

// splitHot splits a hot range if that spreads its load. If the split fails, the range is judged again after the next
// window of load measurement. If no split would help, this is logged once, not in every window.
func (c *Controller) splitHot(ctx context.Context, s *state, hot store.HotRange) {
	id := base.RangeID(hot.Descriptor.RangeId)
	log := c.cfg.Logger.With("range", id, "requests_per_second", int64(hot.Rate), "at", printable(hot.Best.Key),
		"left", percent(hot.Best.Left), "right", percent(hot.Best.Right), "across", percent(hot.Best.Across))
	if !hot.Helps {
		if !s.loggedUnsplittable {
			s.loggedUnsplittable = true
			log.Info("hot range not split: no split key spreads its load")
		}
		return
	}
	s.loggedUnsplittable = false
	done, err := c.split(ctx, hot.Descriptor, hot.Best.Key)
	switch {
	case err != nil && c.ctx.Err() == nil:
		log.Info("cannot split hot range; trying again", "error", err)
	case done:
		c.splits.load.Add(1)
		log.Info("range split", "reason", "load")
	}
}

func percent(share float64) string { return fmt.Sprintf("%.0f%%", 100*share) }
