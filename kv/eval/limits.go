package eval

import "github.com/cairndb/cairn/internal/base"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxRequestBytes limits a client request. etcd's default (--max-request-bytes).
	MaxRequestBytes = 1536 * 1024
	// MaxTxnOps limits the operations of a transaction. etcd's default (--max-txn-ops).
	MaxTxnOps = 128
	// MaxTxnReadBytes limits the keys and values that the reads of a transaction collect in one range. It is checked
	// before each read, so the last read may exceed it. Without a limit, a small request could ask for the same keys
	// thousands of times. The limit affects only the response, so replicas need not agree on it.
	MaxTxnReadBytes = 64 << 20
	// maxCachedLeases limits the number of leaseScopes that a range caches. They take about a megabyte.
	maxCachedLeases = 16 << 10 // varies in [1, 16 << 10]
	// CeilingAhead is how far the ceiling of an intent lies ahead of the clock. Revisions count microseconds, so this
	// leaves room for hundreds of other writes, and the clock has usually caught up when the client gets its response.
	//
	// minHeadroom is the room below the ceiling in a range whose revision is already ahead of the clock. A transaction
	// takes more microseconds than this, so a series of transactions cannot push revisions ever further ahead.
	//
	// All replicas of a range must use the same values.
	CeilingAhead = 1000
	minHeadroom  = 100
	// MaxIntents and maxSharedBytes limit the number of intents in a range, and the total size of their operations. A
	// larger intent has the range to itself. Every write is checked against all intents, and they are stored as one
	// value. All replicas of a range must use the same limits.
	MaxIntents     = 64
	maxSharedBytes = 128 << 10
	// revisionSlots is the number of residue classes from which transactions that share ranges take their revisions.
	// With slotsPerNode, eight nodes can each coordinate 32 consecutive transactions without a collision. More slots
	// would put revisions further ahead of the clock. All nodes must use the same values.
	revisionSlots = 256
	slotsPerNode  = 32
	// maxLeaseLocks limits how many keys a range locks individually when their lease is revoked. If the lease has more
	// keys, one more lock covers the rest of the range.
	maxLeaseLocks = MaxTxnOps
	// deletePrevBytes limits the previous values returned by a deletion, because a response must fit into a frame. All
	// replicas of a range must use the same limit, so changing it requires a new field in the command.
	deletePrevBytes = base.MaxFrameBytes / 2
	// smallResponseBytes is the size up to which a command gets its response, however large the other responses of its
	// batch are. So locks and the usual compare-and-set do not suffer from another client's large transactions.
	smallResponseBytes = 16 << 10
	// sortSlack is how many pairs a sorted read collects beyond twice its limit before it drops the surplus.
	sortSlack = 2
	// maxMarks and maxMarkKeyBytes limit a Tally to about a megabyte, and to 80 KiB with usual keys. A count of a
	// million keys then visits 500 of them on average.
	maxMarks        = 1000
	maxMarkKeyBytes = 1 << 10
	// keysPerLookup is about how many small keys a scan passes in the time of one lookup. A tally is corrected only if
	// that is faster than a new scan, or takes at most minTallyLookups.
	keysPerLookup   = 10
	minTallyLookups = 4
)
