package placement

// Limits, sizes and intervals, each with its reason.
const (
	// queuedIndexChanges limits the queued index changes of a scheduler. Above that it reads the whole index again.
	queuedIndexChanges = 10_000
	// maxPassBytes limits the JSON of a recorded pass that is decoded: several times that of the largest one that a
	// scheduler keeps.
	maxPassBytes = 512 << 20
)
