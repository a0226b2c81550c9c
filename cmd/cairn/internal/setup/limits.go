package setup

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// slowSync is the time of a sync above which a disk limits each client to 20 commits per second. syncSamples are
	// enough for a median that one stall does not move.
	slowSync    = 50 * time.Millisecond
	syncSamples = 5
	// firstLoginUID is the lowest ID of a user whose shared memory systemd removes at a logout.
	firstLoginUID = 1000
	// bucketTimeout limits the check of a repository. pgBackRest would retry a wrong address for minutes.
	bucketTimeout = 30 * time.Second
)
