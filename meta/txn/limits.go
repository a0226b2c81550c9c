package txn

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxRanges limits the number of ranges in a transaction, and corresponds to 64 GiB of data. Under contention the
	// ranges are locked one after the other, which takes seconds for this many.
	MaxRanges = 1024
	// wideBatch is the number of ranges that a transaction over more than MaxRanges prepares at once: enough to share
	// syncs, and few enough to repeat if one of them is busy.
	wideBatch = 512
	// maxPartsBytes limits the total size of a transaction's parts, of which there is one per range. A comparison over
	// many ranges is copied into each part, so a request of one megabyte could put a gigabyte into the logs.
	maxPartsBytes = 64 << 20
	// maxAttempts limits the attempts of a transaction. With the pauses between them, they outlast RequestTimeout.
	maxAttempts = 20
	// IntentTimeout is the age of an intent at which its range suspects that the coordinator has failed: many times the
	// duration of a transaction, and short enough to free the keys within a second. It doubles, up to maxIntentTimeout,
	// for a transaction that was aborted for taking longer.
	IntentTimeout    = 500 * time.Millisecond
	maxIntentTimeout = 4 * time.Second
	// AnswerTimeout is the time that a suspected coordinator has to confirm that it is active. IntentTimeout +
	// RecoveryInterval + AnswerTimeout is less than a second.
	AnswerTimeout = 200 * time.Millisecond
	// RecordTimeout is the age of a commit record at which the anchor range completes the transaction without the
	// coordinator. It can be long, because a record blocks no requests.
	RecordTimeout = 2 * time.Second
	// RecoveryInterval is the interval at which a node checks the age of its intents and commit records, while it has
	// any.
	RecoveryInterval = 100 * time.Millisecond
)

// Limits, sizes and intervals, each with its reason.
const (
	// maxReadAttempts limits the attempts of a read over several ranges. An attempt fails if a barrier is lost, because
	// the leader of its range changed or was slow.
	maxReadAttempts = 20
	// failedRaisesBeforeLock is the number of attempts that may fail in the raise phase before a read chooses its
	// revision with a transaction instead (Lock). A single failure is usually caused by a leader change. Repeated
	// failures suggest a link so slow that the barriers always expire.
	failedRaisesBeforeLock = 2 // varies in [1, 2]
	// maxReadRanges limits the number of ranges in one read, which sends a request to each of them in parallel.
	maxReadRanges = 8192
)
