package placement

// Limits, sizes and intervals, each with its reason.
const (
	// queuedIndexChanges limits the queued index changes of a scheduler. If more changes arrive, the scheduler discards
	// them and reads the whole index again.
	queuedIndexChanges = 10_000 // varies in [1, 10_000]
	// maxPassBytes limits the JSON that DecodePass reads for one recorded pass of the planner. It is several times the
	// size of the largest pass that a scheduler records.
	maxPassBytes = 512 << 20
)
