// Package batch carries concurrent unary calls of etcd's KV service over one gRPC stream, which costs much less than a
// stream for each call. It sits below the interceptors of both the client and the node, so a call has the same
// permissions, limits and deadline as if it had been sent alone.
//
// A Sender decides which calls of a connection go into batches. Stream is the client's end of a stream, and Server is
// the node's. Neither end waits for a batch to fill: a message holds what was queued while the previous one was sent.
// docs/design/node.md has the design.
package batch

import (
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/batchpb"
)

// Limits, each with its reason.
const (
	// maxRequestBytes limits a request in a batch. A larger one would gain little, and delay the calls behind it.
	// maxCallBytes leaves room for the other fields of a call.
	maxRequestBytes = 16 << 10 // varies in [64, 16 << 10]
	maxCallBytes    = maxRequestBytes + 1<<10
	// messageBytes is the size at which a message takes no further call or result, and the size of the parts of a large
	// result. So a message is about as large as a frame of HTTP/2, and fits one of gRPC's pooled buffers.
	messageBytes = 15 << 10 // varies in [256, 15 << 10]
	// resultOverheadBytes is the approximate size of a result without its body and route.
	resultOverheadBytes = 16
	// maxUnwrittenMessages limits the messages of a stream that wait in gRPC. As many full messages fit gRPC's own
	// limit of 64 KiB. pooledBytes is their minimum buffer, because gRPC does not return buffers of up to 1 KiB.
	maxUnwrittenMessages = 4 // varies in [1, 4]
	pooledBytes          = 2 << 10

	// ConnectionBytes is the node's budget for the streams of one connection. A stream takes streamCostBytes for its
	// buffers. A call takes its size plus callCostBytes, for its goroutine or a small result, until it is answered.
	ConnectionBytes = 128 << 20
	streamCostBytes = 1 << 20
	callCostBytes   = 16 << 10
	// maxIdleWorkers limits the goroutines that a node keeps for further calls, about 16 KiB each.
	maxIdleWorkers = 1024 // varies in [1, 1024]
	// maxPendingCalls limits the unanswered calls of a client's stream, and maxLanes the streams of a Sender that are
	// not yet due for renewal. They keep a usual client within ConnectionBytes.
	maxPendingCalls = 4096 // varies in [1, 4096]
	maxLanes        = 16   // varies in [1, 16]

	// renewalAge is the age at which a client replaces a stream, and closingAge the age at which it closes a stream
	// that it has not replaced. So streams follow GOAWAY and new credentials, and stay below the timeouts of proxies.
	renewalAge = time.Second // varies in [200 * time.Millisecond, time.Second]
	closingAge = 2 * renewalAge
	// maxStreamBytes limits what a client sends on one stream, because nginx by default breaks a stream whose request
	// body exceeds 1 MiB. The client replaces a stream after renewalBytes. callOverheadBytes is the most that the
	// framing and the cancellation of a call add to its request and route.
	maxStreamBytes    = 1_000_000 // varies in [2000, 1_000_000]
	renewalBytes      = maxStreamBytes * 3 / 4
	callOverheadBytes = 48
	// MaxAge is the age at which a node closes a stream, so that a user who was removed cannot keep it.
	MaxAge = time.Minute // varies in [time.Second, time.Minute]
	// answerTimeout limits a client's wait for the node to accept or end a stream. No call waits for either.
	answerTimeout = 10 * time.Second
	// minPause is how long a client opens no stream after one was refused or has broken. A broken stream can leave
	// writes in doubt, so the pause doubles up to maxPause while streams keep breaking.
	minPause = 10 * time.Second
	maxPause = time.Hour
)

// methods lists the methods that a batch can carry.
var methods = map[string]batchpb.Method{
	pb.KV_Range_FullMethodName:       batchpb.Method_METHOD_RANGE,
	pb.KV_Put_FullMethodName:         batchpb.Method_METHOD_PUT,
	pb.KV_DeleteRange_FullMethodName: batchpb.Method_METHOD_DELETE_RANGE,
	pb.KV_Txn_FullMethodName:         batchpb.Method_METHOD_TXN,
}

// signal wakes the goroutine that waits on a channel of capacity 1.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
