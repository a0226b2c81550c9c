package watch

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// watchMailboxBytes limits the events queued for the hub: some seconds of writes at full load. The rest is read
	// from the engine. watchMailboxAsks limits the queued client requests: some milliseconds of work. Further ones
	// wait.
	watchMailboxBytes = 32 << 20
	watchMailboxAsks  = 4096
	// WatchSentBytes is the amount of sent data after which a stream notifies the hub. Each notification is a message.
	WatchSentBytes = 64 << 10
	// watchStall is how long a stream may send nothing while others wait for its memory. It exceeds the time for which
	// the server lets stalled connections delay a stream. watchStallCheck is how often that is checked meanwhile.
	watchStall      = 5 * time.Second
	watchStallCheck = time.Second
	// watchSendCost is the approximate cost of a response on its own stream, measured with a hundred connections. The
	// hub delays its next step by the cost of sending the events of a step individually. watchPauseMost limits the
	// delay, and thereby the latency that it adds on a busy node. There is no delay below watchPauseLeast, because
	// timers are often a millisecond late. Each stream counts with at most watchPauseEvents events: a stream with more
	// is catching up, which must not delay others.
	watchSendCost    = 12 * time.Microsecond
	watchPauseLeast  = 500 * time.Microsecond
	watchPauseMost   = 6 * time.Millisecond
	watchPauseEvents = 32
)
