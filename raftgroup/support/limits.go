package support

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// SupportInterval is the interval at which a node requests store-level support from its peers, and SupportDuration
	// how long each request covers. Three consecutive lost messages end the support, and failover takes about that
	// long. With 100 and 300 ms, no support ended by mistake in 9 minutes on two cores with a load average of 10. A
	// node that leads no active range uses SupportIdleInterval and SupportIdleDuration, so that it rarely wakes up.
	// SupportMaxDuration limits every promise, and is how long a restarted node neither votes nor campaigns. A node
	// requests no support if its disk has completed no sync for supportDiskLimit.
	SupportInterval     = 80 * time.Millisecond
	SupportDuration     = 240 * time.Millisecond
	SupportIdleInterval = 400 * time.Millisecond
	SupportIdleDuration = 900 * time.Millisecond
	SupportMaxDuration  = time.Second
	supportDiskLimit    = 400 * time.Millisecond
	// maxSlowSync limits the duration of a sync that extends supportDiskLimit.
	maxSlowSync = 2 * time.Second
	// distanceWindow is long enough to contain a round trip without a queue, and short enough to follow a new route.
	distanceWindow = 20 * time.Second
)
