package eval

import "github.com/cairndb/cairn/internal/base"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxRequestBytes limits a client request. etcd's default (--max-request-bytes).
	MaxRequestBytes = 1536 * 1024
	// MaxTxnOps limits the operations of a transaction. etcd's default (--max-txn-ops).
	MaxTxnOps = 128
	// MaxTxnReadBytes limits the pairs that the reads of a transaction collect in one range, besides those of its last
	// read. A small request could otherwise ask for the same keys thousands of times. It affects only the response, so
	// replicas may differ in it.
	MaxTxnReadBytes = 64 << 20
	// cachedLeases limits the leases of a range whose scope is cached: about a megabyte.
	cachedLeases = 16 << 10
	// RevisionLead is how far the ceiling of an intent lies ahead of the clock: room for a thousand writes, and a
	// millisecond, which has usually passed when the client has its answer. minHeadroom is the room in a range whose
	// revision is ahead already. It is below the microseconds that a transaction takes, so that revisions do not run
	// away from the clock. All replicas of a range must use the same values.
	RevisionLead = 1000
	minHeadroom  = 100
	// leaseLocks limits the keys of an ending lease that a range locks one by one. With more, it locks the rest of the
	// range.
	leaseLocks = MaxTxnOps
	// deletePrevBytes limits the previous values returned by a deletion, because a response must fit into a frame. All
	// replicas of a range must use the same limit, so changing it requires a new field in the command.
	deletePrevBytes = base.MaxFrameBytes / 2
)
