package router

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// Limits, sizes and intervals, each with its reason.
const (
	// maxCommandBytes keeps a log entry within a frame, with room for other messages. An entry that the leader cannot
	// send blocks all later writes of its range. The size of writes is checked earlier, but reads of a sharded keyspace
	// also propose commands with their keys.
	maxCommandBytes = base.MaxFrameBytes - 1<<20
	// indexPage limits the descriptors in one read of the index: about 100 KB.
	indexPage = 1000
	// subsumedRanges limits the subsumed ranges that a node remembers, to redirect requests for them.
	subsumedRanges = 10_000
	// leaderPatience is how long a node may reach no leader of a range before it rejects requests to it: enough to
	// discover that the range, its index range and the index range above have all moved (RefreshAfter each).
	// isolatedPatience applies instead if most of the range's voters do not respond to this node. It covers the moment
	// after a pause of the process, when no peer has been heard from.
	leaderPatience   = 3*route.RefreshAfter + time.Second/2
	isolatedPatience = 500 * time.Millisecond
	// refusalDelay delays such a rejection. etcd's client retries a request 100 times, with a pause of 25 ms after
	// every second node. With this delay, it survives an outage of the whole cluster of about RequestTimeout.
	refusalDelay = 50 * time.Millisecond
	// pingInterval is the interval of pings to a node with pending responses. If no ping is answered for pingTimeout,
	// repeatable requests are sent to another node. It is longer than the pauses of a loaded process, and shorter than
	// the shortest lease.
	pingInterval = 250 * time.Millisecond
	pingTimeout  = 750 * time.Millisecond
	// largeAnswerTimeout is pingTimeout for requests with large answers. On a slow link the answers to pings travel
	// behind them: this is the time for MaxFrameBytes at 4 MB/s.
	largeAnswerTimeout = 2 * time.Second
	// watchRevisionBytes limits a single revision for watches that must receive it in one response: some 70,000 deleted
	// keys.
	watchRevisionBytes = 16 << 20
	// watchPullsAtOnce limits the pages that a node reads in parallel. Each uses a core, and the memory of two scans.
	watchPullsAtOnce = 2
	// watchClosesAtOnce limits the pending log entries by which a node closes ranges (meta/watchhub/closing.go),
	// because many nodes may write to the same ranges.
	watchClosesAtOnce = 64
)
