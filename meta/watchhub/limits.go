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
	WatchResponseBytes = 256 << 10
	// WatchStreamBytes limits the queued data of a stream, in addition to one response. If the client is slower, the
	// stream pauses until half is sent, and continues from memory or the engine. It equals 160 ms of the throughput of
	// one of ten connections with 5,000 watches at full rate.
	WatchStreamBytes = 2 << 20
	// WatchQueuedBytes limits the queued data of all streams; shared events count for each. Beyond it, a stream pauses
	// at watchReducedBytes, which clients that keep up with small events do not reach, until a quarter is sent.
	WatchQueuedBytes  = 256 << 20
	watchReducedBytes = 64 << 10
	// watchTailBytes limits the recent events cached for one watched range, and watchTailsBytes those of all ranges:
	// some seconds of a loaded range. Resumed or briefly slow watches are served without reading the engine.
	watchTailBytes  = 4 << 20
	watchTailsBytes = 128 << 20
	// WatchEventBytes is the memory overhead of an event.
	WatchEventBytes = 160
	// watchPulls limits the pages of changes that a node requests in parallel for lagging watches. Pulls that wait for
	// new events do not count; there is one for each range followed remotely.
	watchPulls = 16
	// watchResolves limits the parallel lookups of ranges for waiting watches: enough that an unavailable range does
	// not delay the others.
	watchResolves = 8
	// watchMergeBytes limits the events that a watch over several ranges buffers until all ranges have caught up.
	// watchMergePulls limits the pages that it requests in parallel; they may exceed the buffer.
	watchMergeBytes = 4 << 20
	watchMergePulls = 4
	// watchRetry is the pause before a failed request is retried. It doubles up to watchRetryMost, minus a random part
	// of up to a half.
	watchRetry     = 50 * time.Millisecond
	watchRetryMost = 5 * time.Second
	// watchLinger is how long a node continues to follow one of its own ranges after the last watch ended, because
	// clients often return.
	watchLinger = 30 * time.Second
	// A range is closed by a log entry that advances its revision, so that events of other ranges need not wait for it.
	// watchCloseDelay is how long events wait before an idle range is closed; an active one advances without it.
	// watchCloseInterval is the minimum interval per range. It grows by watchClosePerRange for each range closed
	// together with it, so that the watches of a node cause at most 1,000 entries per second, some tens of bytes each.
	// The interval doubles up to watchCloseMost while this node sees no progress, so that a partitioned node does not
	// fill the log.
	watchCloseDelay    = 10 * time.Millisecond
	watchCloseInterval = 50 * time.Millisecond
	watchClosePerRange = time.Millisecond
	watchCloseMost     = 5 * time.Second
	// watchStepEvents limits the cached events examined in one step for watches that resume after their streams were
	// full, and watchStepWatches the number of those watches: some milliseconds. Up to watchStepGroup watches of one
	// stream with the same position resume together before the next stream has its turn. More would rarely fit into the
	// stream's queue.
	watchStepEvents  = 100_000
	watchStepWatches = 10_000
	watchStepGroup   = 64
)
