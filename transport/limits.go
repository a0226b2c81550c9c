package transport

import (
	"math"
	"time"
)

// Limits of frames and queues.
const (
	// RequestOverheadBytes is how much gRPC's receive limit exceeds MaxRequestBytes, as in etcd.
	RequestOverheadBytes = 512 * 1024
	// maxResponseBytes limits what a node accepts from another one on a stream of requests: as much as etcd's client
	// accepts. A lower limit would break the stream, with all requests on it, when a client reads many keys at once.
	maxResponseBytes = math.MaxInt32
	// FrameQueueBytes limits the queue for one peer and class. Above the limit, Send rejects frames.
	FrameQueueBytes = 32 << 20
	// FrameQueueLen limits the number of frames in that queue.
	FrameQueueLen = 4096 // varies in [64, 4096]
	// idleAfter is the time without frames after which the connections to a node are closed. Otherwise connections to
	// former peers and gossip partners would accumulate, until each node is connected to all others.
	idleAfter = 30 * time.Second // varies in [10 * time.Second, 30 * time.Second]
)
