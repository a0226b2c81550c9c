package watch

import "sync/atomic"

// counts has the counters that Counts returns.
type counts struct {
	streams, watches, behind                 atomic.Int64
	events, responses, pulls, closes, failed atomic.Uint64
}

// Counts has the current numbers of streams and watches, and totals since the start.
type Counts struct {
	Streams, Watches  int
	Behind            int    // streams whose clients read too slowly
	Events, Responses uint64 // queued for clients
	Pulls             uint64 // pages of changes that were read, or waited for
	Closes            uint64 // requests to advance the revision of an idle range
	Failed            uint64 // requests that had to be repeated
}

// Counts returns the current counters.
func (w *Watches) Counts() Counts {
	c := &w.counts
	return Counts{
		Streams: int(c.streams.Load()), Watches: int(c.watches.Load()), Behind: int(c.behind.Load()),
		Events: c.events.Load(), Responses: c.responses.Load(),
		Pulls: c.pulls.Load(), Closes: c.closes.Load(), Failed: c.failed.Load(),
	}
}
