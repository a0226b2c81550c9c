package support

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// SupportInterval is the interval at which a node requests store-level support from its peers, and SupportDuration
	// is the length of support that it requests. Three consecutive lost messages end the support, and a failover takes
	// about that long. In a test with an interval of 100 ms and a duration of 300 ms, no healthy node lost its support
	// in 9 minutes on two cores with a load average of 10.
	SupportInterval = 80 * time.Millisecond
	SupportDuration = 240 * time.Millisecond
	// A node that leads no active range uses SupportIdleInterval and SupportIdleDuration, so that it rarely wakes up.
	SupportIdleInterval = 400 * time.Millisecond
	SupportIdleDuration = 900 * time.Millisecond
	// SupportMaxDuration limits every promise. A restarted node neither votes nor campaigns for this long.
	SupportMaxDuration = time.Second
	// A node requests no support if its disk has completed no sync for supportDiskLimit.
	supportDiskLimit = 400 * time.Millisecond
	// FrozenDiskLimit replaces supportDiskLimit while the node lends leases to a storage agent. It outlasts a freeze of
	// 25 s, as for a snapshot of the volume. The database needs no write of this node to serve, and its failover would
	// end all its connections.
	FrozenDiskLimit = 30 * time.Second
	// A disk with slow syncs gets more time than supportDiskLimit (see Requester.DiskStale). maxSlowSync caps the sync
	// duration from which the extra time is computed.
	maxSlowSync = 2 * time.Second
	// distanceWindow is the period over which the shortest round trip to a peer is taken. It is long enough to contain
	// a round trip without queueing delay, and short enough to notice a change of the network route.
	distanceWindow = 20 * time.Second
)
