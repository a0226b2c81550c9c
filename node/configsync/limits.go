package configsync

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// startPatience is how long a node that starts waits for its targets before it uses the stored targets. It is
	// longer than an election of `sys`.
	startPatience = 2 * time.Second
	// inspectInterval is the interval at which settings are read back outside a rollout, which is how long drift stays
	// unnoticed.
	inspectInterval = 10 * time.Second
	// configureTimeout limits a call of Configure, which may reload a server.
	configureTimeout = 30 * time.Second
	// inspectTimeout limits a call of Verify, and a check.
	inspectTimeout = 5 * time.Second
	// maxText limits each text from a database or a check, and maxItems the length of each list of such texts, because
	// heartbeats carry them.
	maxText  = 300
	maxItems = 8
)
