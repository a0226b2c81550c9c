package configsync

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// firstTargetsTimeout is how long a starting node waits for fresh targets from `sys` before it uses the versions on
	// its disk. It is longer than an election of `sys`.
	firstTargetsTimeout = 2 * time.Second // varies in [200 * time.Millisecond, 2 * time.Second]
	// inspectInterval is the interval at which settings are read back outside a rollout. A setting that was changed by
	// hand can stay unnoticed for this long.
	inspectInterval = 10 * time.Second // varies in [2 * time.Second, 10 * time.Second]
	// secretsRetry is the pause before a secret that a receiver has refused is tried again. The cause may have been a
	// full disk, but each attempt may start a trial server.
	secretsRetry = time.Minute
	// configureTimeout limits a call of Configure, which may reload a server.
	configureTimeout = 30 * time.Second
	// inspectTimeout is the timeout of each Verify call, and of each health check of a rollout.
	inspectTimeout = 5 * time.Second
	// Heartbeats carry messages from databases and health checks, so these must be small. maxText is the maximum length
	// of a message in bytes, and maxItems the maximum number of messages in a list.
	maxText  = 300
	maxItems = 8
)
