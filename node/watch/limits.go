package watch

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// watchMailboxBytes limits the events queued for the hub to some seconds of writes at full load. Further events are
	// dropped, and the hub reads them from the store later.
	watchMailboxBytes = 32 << 20 // varies in [1, 32 << 20]
	// maxMailboxRequests limits the queued client requests to some milliseconds of work. Further requests block.
	maxMailboxRequests = 4096 // varies in [1, 4096]
	// WatchSentBytes is how much a stream must have sent before the hub is woken to account for it. Waking the hub for
	// every response would be too expensive.
	WatchSentBytes = 64 << 10 // varies in [1, 64 << 10]
	// stallTimeout is how long a stream may send nothing while other streams wait for the memory of its queue. It is
	// longer than node/server's stallTimeout, because a healthy stream may have to wait that long for another client's
	// stalled connection. stallCheckInterval is the interval of the check for stalled streams while memory is short.
	stallTimeout       = 5 * time.Second
	stallCheckInterval = time.Second
	// watchSendCost is the approximate CPU time for sending one response, measured with a hundred connections. The
	// pause between two steps is computed from it (pace.go).
	watchSendCost = 12 * time.Microsecond // varies in [12 * time.Microsecond, 2 * time.Millisecond]
	// minPause is the shortest pause. Shorter pauses are skipped, because timers are often a millisecond late.
	minPause = 500 * time.Microsecond
	// maxPause limits the pause, and thereby the latency that it adds on a busy node.
	maxPause = 6 * time.Millisecond
	// watchPauseEvents limits how many events of one stream count towards the pause. A stream with more events is
	// catching up, which must not delay the other streams.
	watchPauseEvents = 32
)
