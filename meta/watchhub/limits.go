package watchhub

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// WatchPollTime is how long a pull waits at a replica for new events: well below RequestTimeout, to leave time for
	// the response. It also limits how long a lost response, or a replica that does not know about its removal, goes
	// unnoticed.
	WatchPollTime = 5 * time.Second
	// WatchProgressInterval is the time without events after which a watch receives a progress notification, if it
	// requested them. etcd's default.
	WatchProgressInterval = 10 * time.Minute
	// WatchResponseBytes is the size at which a watch response ends, after a complete revision. Then the next watch of
	// the stream has its turn.
	WatchResponseBytes = 256 << 10 // varies in [64, 256 << 10]
	// WatchStreamBytes limits the queued data of a stream; one response may exceed the limit. A full stream pauses
	// until half of its queue is sent, and then catches up from memory or from the engine. With 5,000 watches at full
	// rate over ten connections, the limit is 160 ms of one connection's traffic.
	WatchStreamBytes = 2 << 20
	// WatchQueuedBytes limits the queued data of all streams together, where a shared event counts once per stream. At
	// this limit, a stream pauses as soon as it has queued watchReducedBytes, and resumes when the total has fallen by
	// a quarter. A client that keeps up with small events stays below watchReducedBytes.
	WatchQueuedBytes  = 256 << 20
	watchReducedBytes = 64 << 10
	// watchTailBytes limits the recent events cached for one watched range, and TotalTailBytes those of all ranges:
	// some seconds of a loaded range. Resumed or briefly slow watches are served without reading the engine.
	watchTailBytes = 4 << 20 // varies in [1, 4 << 20]
	TotalTailBytes = 128 << 20
	// WatchEventBytes is the memory overhead of an event.
	WatchEventBytes = 160
	// maxPulls limits the pages of changes that a node requests in parallel for lagging watches. Pulls that wait for
	// new events do not count; there is one for each range followed remotely.
	maxPulls = 16 // varies in [2, 16]
	// maxRangeLookups limits the parallel lookups of ranges for waiting watches: enough that an unavailable range does
	// not delay the others.
	maxRangeLookups = 8 // varies in [2, 8]
	// watchMergeBytes limits the events that a watch over several ranges buffers until all ranges have caught up.
	// maxPullsPerCursor limits the pages that such a watch requests in parallel. These pages may take it above
	// watchMergeBytes.
	watchMergeBytes   = 4 << 20 // varies in [1, 4 << 20]
	maxPullsPerCursor = 4       // varies in [1, 4]
	// watchRetry is the pause before a failed request is retried. It doubles up to watchRetryMax, minus a random part
	// of up to a half.
	watchRetry    = 50 * time.Millisecond
	watchRetryMax = 5 * time.Second
	// watchLinger is how long a node keeps receiving the events of a range after its last watch has ended, because
	// clients often return.
	watchLinger = 30 * time.Second // varies in [10 * time.Millisecond, time.Minute]
	// The hub closes an idle range with a log entry that advances the range's revision, so that events of other ranges
	// need not wait for it (closing.go). watchCloseDelay is how long events wait first, in case a write advances the
	// range anyway.
	watchCloseDelay = 10 * time.Millisecond // varies in [time.Millisecond, 100 * time.Millisecond]
	// A range is closed at most once per watchCloseInterval + n × watchClosePerRange, where n ranges are closed
	// together. So the watches of a node cause at most 1,000 log entries per second, of some tens of bytes each.
	watchCloseInterval = 50 * time.Millisecond
	watchClosePerRange = time.Millisecond
	// The interval doubles up to watchCloseMax while this node sees no progress, so that a partitioned node does not
	// fill the log.
	watchCloseMax = 5 * time.Second
	// One step resumes at most maxWatchesPerStep watches whose streams were full, and examines at most maxEventsPerStep
	// cached events for them. That takes some milliseconds.
	maxEventsPerStep  = 100_000 // varies in [1, 100_000]
	maxWatchesPerStep = 10_000  // varies in [1, 10_000]
	// Up to maxResumeGroup watches of one stream with the same position resume together, before the next stream has its
	// turn. More would rarely fit into the stream's queue.
	maxResumeGroup = 64 // varies in [1, 64]
)
