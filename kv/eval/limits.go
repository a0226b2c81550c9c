package eval

import "github.com/cairndb/cairn/internal/base"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxRequestBytes limits a client request. etcd's default (--max-request-bytes).
	MaxRequestBytes = 1536 * 1024
	// MaxTxnOps limits the operations of a transaction. etcd's default (--max-txn-ops).
	MaxTxnOps = 128
	// cachedLeases limits the leases of a range whose scope is cached: about a megabyte.
	cachedLeases = 16 << 10
	// deletePrevBytes limits the previous values returned by a deletion, because a response must fit into a frame. All replicas of a range must use
	// the same limit, so changing it requires a new field in the command.
	deletePrevBytes = base.MaxFrameBytes / 2
)
