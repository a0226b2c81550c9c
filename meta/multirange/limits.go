package multirange

// Limits, sizes and intervals, each with its reason.
const (
	// maxReadAttempts limits the attempts of a read over several ranges. An attempt fails if a barrier is lost, because
	// the leader of its range changed or was slow.
	maxReadAttempts = 20
	// failedRaisesBeforeLock is the number of attempts that may fail in the raise phase before a read chooses its
	// revision with a transaction instead (Lock). A single failure is usually caused by a leader change. Repeated
	// failures suggest a link so slow that the barriers always expire.
	failedRaisesBeforeLock = 2
	// maxReadRanges limits the number of ranges in one read, which sends a request to each of them in parallel.
	maxReadRanges = 8192
)
