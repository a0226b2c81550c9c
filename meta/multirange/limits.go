package multirange

// Limits, sizes and intervals, each with its reason.
const (
	// multiRangeTries limits the attempts of a read over several ranges. An attempt fails if a barrier is lost, because
	// the leader of its range changed or was slow.
	multiRangeTries = 20
	// raisesPerLock is the number of attempts whose barriers are granted and then lost, after which a read uses a
	// transaction. One is usually a change of a leader; more show a link on which the barriers always expire.
	raisesPerLock = 2
	// multiRangeRanges limits the ranges of such a read, which sends as many requests in parallel.
	multiRangeRanges = 8192
)
