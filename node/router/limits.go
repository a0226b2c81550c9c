package router

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// Limits, sizes and intervals, each with its reason.
const (
	// maxCommandBytes keeps a log entry within a frame, with room for other messages. An entry that the leader cannot
	// send blocks all later writes of its range. The earlier check of a write's size is not enough, because a read of a
	// sharded keyspace may also propose a command that contains its keys.
	maxCommandBytes = base.MaxFrameBytes - 1<<20
	// indexPageSize limits the descriptors in one read of the index: about 100 KB.
	indexPageSize = 1000 // varies in [2, 1000]
	// maxSubsumedRanges limits the subsumed ranges that a node remembers, to redirect requests for them.
	maxSubsumedRanges = 10_000 // varies in [1, 10_000]
	// noLeaderTimeout is how long a node tries to reach a leader of a range before it rejects requests to that range.
	// It is long enough to discover that the range and both levels of the index have moved, which takes RefreshAfter
	// each.
	noLeaderTimeout = 3*route.RefreshAfter + time.Second/2
	// isolatedTimeout applies instead if most of the range's voters do not respond to this node. It is not zero,
	// because a process that resumes after a pause has not heard from any peer yet.
	isolatedTimeout = 500 * time.Millisecond
	// laggingReadTimeout is how long a read waits for a follower to catch up, before it goes to the leader. Under a
	// flood of writes, the slowest follower falls ever further behind. The time exceeds a round trip between
	// continents, and leaves most of etcdctl's 5 s.
	laggingReadTimeout = time.Second
	// refusalDelay delays the rejection of a request for lack of a leader. etcd's client retries a request 100 times,
	// with a pause of 25 ms after every second node. With this delay, the client survives an outage of the whole
	// cluster of about RequestTimeout.
	refusalDelay = 50 * time.Millisecond
	// pingInterval is the interval of pings to a node with pending responses. If no ping is answered for pingTimeout,
	// repeatable requests are sent to another node. pingTimeout is longer than the pauses of a loaded process, and
	// shorter than the shortest lease.
	pingInterval = 250 * time.Millisecond
	pingTimeout  = 750 * time.Millisecond
	// publishTimeout is how long a node waits for the answer to a write to the index before it tries another node. It
	// is many times a normal write, and well below the second within which clients should learn of a new leader. It
	// doubles after publishAttemptsPerDoubling attempts, so that a distant or slow leader can answer too.
	publishTimeout             = 400 * time.Millisecond
	publishAttemptsPerDoubling = 2
	// largeAnswerTimeout replaces pingTimeout for requests with large responses. On a slow link, the answers to pings
	// queue behind such a response. This is the time to transfer MaxFrameBytes at 4 MB/s.
	largeAnswerTimeout = 2 * time.Second
	// watchRevisionBytes limits a single revision for watches that must receive it in one response: some 70,000 deleted
	// keys.
	watchRevisionBytes = 16 << 20
	// watchPullsAtOnce limits the pages that a node reads in parallel. Each uses a core, and the memory of two scans.
	watchPullsAtOnce = 2 // varies in [1, 2]
	// watchClosesAtOnce limits the pending log entries by which a node closes ranges (meta/watchhub/closing.go),
	// because many nodes may write to the same ranges.
	watchClosesAtOnce = 64 // varies in [4, 64]
	// fewKeys is the most keys that a transaction may return without being measured in advance. Locks, elections and
	// the updates of Kubernetes read one or two keys.
	fewKeys = 4
	// measureSmallKeysTime limits how long the single keys of a transaction are measured while all have been small.
	// Each key on another node costs a round trip, so a hundred distant keys would make the transaction time out.
	measureSmallKeysTime = 50 * time.Millisecond
	// revisionDigits is the length of the largest revision as a decimal number.
	revisionDigits = 19
	// shortageLifetime is how long a node counts as short of disk space after its last report.
	// It exceeds downAfterSilence, so that a node that exits on a full disk never counts as healthy in between.
	shortageLifetime = 6 * time.Second
	// downAfterSilence is how long a node must be silent until Shortages no longer counts on its disk. It is longer
	// than the pauses of a busy machine.
	downAfterSilence = 2 * time.Second
	// A node whose store lags repeats its report after lagReportInterval. The report expires after lagLifetime, so a
	// crash or a lost message holds writes back no longer than that.
	lagReportInterval = time.Second
	lagLifetime       = 3 * lagReportInterval
	// lagRetry is the least pause of a write that is held back for a store that lags. A compaction takes longer.
	lagRetry = 50 * time.Millisecond
	// leaderLagMax limits how long a leader holds writes back for its own store alone. It covers a compaction of
	// level 0 on a busy machine. A store that lags for longer had better block, because its ranges then get leaders
	// that keep up.
	leaderLagMax = 5 * time.Second
)
