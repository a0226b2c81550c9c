package pages

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// rereadAfter is the pause before a page with a wrong checksum is read again. A running server may have been in the
	// middle of writing it, which takes microseconds.
	rereadAfter = 100 * time.Millisecond
	// maxDamagedFiles ends a check early, because the verdict no longer changes, and each file costs a rereadAfter.
	maxDamagedFiles = 20
	// maxNamedFiles limits the files that a message names, because it appears in statuses.
	maxNamedFiles = 3
	// readBytes is the size of one read. It is large enough for a network disk to reach its throughput.
	readBytes = 1 << 20
)
