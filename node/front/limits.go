package front

import "time"

// Values that HTTP/2 and gRPC prescribe.
const (
	initialWindow    = 1<<16 - 1
	frameBytes       = 1 << 14 // the payload that every peer accepts
	frameHeaderBytes = 9
	headerTableBytes = 4096
	prefixBytes      = 5 // of a message: whether it is compressed, and its size
)

// The defaults of Config: those of grpc-go, except where that has no useful limit.
const (
	defaultMessageBytes     = 4 << 20
	defaultHeaderBytes      = 16 << 10
	defaultStreams          = 1000
	defaultPingInterval     = 5 * time.Minute
	defaultKeepAlive        = 2 * time.Hour
	defaultKeepAliveTimeout = 20 * time.Second
)

// Limits, sizes and intervals, each with its reason.
const (
	// readBytes is the size of a connection's read buffer: about a hundred small requests.
	readBytes = 32 << 10
	// writeBytes is how much of its messages a connection copies for one write. The rest waits in the queues of the streams, which take turns.
	writeBytes = 64 << 10
	// smallWriteBytes is the size below which the writer lets other goroutines run first, so that they may add to it. grpc-go does the same.
	smallWriteBytes = 1000
	// unsentBytes is the size of unsent frames at which the reader pauses. Only a client that asks for acknowledgements, and reads none, gets there.
	unsentBytes = 4 * writeBytes
	// streamQueueBytes is the size of a stream's queue at which SendMsg blocks, as in grpc-go.
	streamQueueBytes = 64 << 10
	// reusedBytes is the largest receive buffer that a stream keeps for its next message. It holds a usual frame between nodes.
	reusedBytes = 256 << 10
	// backlogBytes limits the unary responses that wait for a client to read them. Above it, further unary calls wait before they start; when their requests
	// reach the same size, new calls are refused. A response counts as backlogShareBytes at most, so that a few large ones delay no other call.
	backlogBytes      = 32 << 20
	backlogShareBytes = 1 << 20
	// directBytes limits the request of a direct call. For a larger one, a goroutine costs less than decoding does.
	directBytes = 16 << 10
	// sweepInterval is how long a call may stay direct, at least; after twice as long it has a goroutine. It is above the latency of a loaded cluster.
	sweepInterval = 100 * time.Millisecond
	// directTimeout is the shortest time-out of a direct call. Only a goroutine watches a deadline, so the call must get one well before that.
	directTimeout = 4 * sweepInterval
	// prefaceTimeout limits the time until a client has sent its preface, as in grpc-go.
	prefaceTimeout = 2 * time.Minute
	// drainTimeout limits the wait for a client to acknowledge a GOAWAY, as in grpc-go. Calls that arrive later are not served.
	drainTimeout = 5 * time.Second
	// lingerTimeout is how long a client may take to close its end. Closing a socket with unread data would discard the last frames.
	lingerTimeout = time.Second
	// pingStrikes is the number of early pings that are forgiven, and idlePingInterval the interval of pings without any call. Both are gRPC's (gRFC A8).
	pingStrikes      = 2
	idlePingInterval = 2 * time.Hour
)
