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
	// clockTolerance is above the error of a comparison of clocks by HTTP's Date header, which has whole seconds.
	clockTolerance = 2 * time.Second
	// neighborTimeout is how long a machine in the same subnet may take to answer. It allows for one lost packet.
	neighborTimeout = 1500 * time.Millisecond
	// minValkey is the oldest major version that the agent accepts.
	minValkey = 9
	// firstUserOID is the lowest ID of an object that initdb has not created.
	firstUserOID = 16384
)
