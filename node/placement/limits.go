package placement

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// queuedIndexChanges limits the queued index changes of a scheduler. If more changes arrive, the scheduler discards
	// them and reads the whole index again.
	queuedIndexChanges = 10_000 // varies in [1, 10_000]
	// Judge waits for the reports on unknown ranges up to judgePolls times. The interval allows for a round trip within
	// a region, and the total keeps cairn status below a second.
	judgePolls        = 4
	judgePollInterval = 120 * time.Millisecond
	// maxPassBytes limits the JSON that DecodePass reads for one recorded pass of the planner. It is several times the
	// size of the largest pass that a scheduler records.
	maxPassBytes = 512 << 20
)

// rebuildTimeout limits one order to rebuild a copy. It covers the wait for a hung storage's status, and then the time
// for which the node holds the request.
const rebuildTimeout = 10 * time.Second
