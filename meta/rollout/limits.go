package rollout

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// defaultBake is three windows of ten heartbeats. minBake leaves each window one heartbeat.
	defaultBake = 30 * time.Second
	minBake     = 3 * time.Second
	// defaultDeadline leaves time for a reboot, and for a database to recover.
	defaultDeadline = 10 * time.Minute
	// maxDuration limits all times of a policy, so that they cannot overflow.
	maxDuration = 366 * 24 * time.Hour
	// defaultSlowdown is well above the differences between windows of a healthy node.
	defaultSlowdown = 2
	// A node passes after goodWindows, and fails after badWindows: a single bad one may be a compaction.
	goodWindows = 3
	badWindows  = 2
	// minRequests is the number of requests from which the normal latency of a node counts as known.
	minRequests = 200
	// Latencies and error rates below these floors count as equal: clients do not notice the difference.
	latencyFloor = time.Millisecond
	errorFloor   = 0.01
	// manyLeaders is the number of leaders from which a restarted node must have traffic. With fewer, it may have
	// received only idle ones.
	manyLeaders = 8
	// maxControl limits the nodes that a batch is compared with, because they are stored. The median of so many is
	// steady.
	maxControl = 15
	// maxSamples limits the heartbeats of one node in a window. The latest ones count.
	maxSamples = 600
	// maxBatch limits the nodes that change together.
	maxBatch = 100
	// maxPolicyItems limits the stages and the checks of a policy, and maxCheckBytes a check. Heartbeats carry the
	// checks.
	maxPolicyItems = 16
	maxCheckBytes  = 512
	// downAfter is the time without a heartbeat after which the driver counts a node as down: longer than a failover of
	// `sys` on a busy machine.
	downAfter = 10 * time.Second
	// deafAfter is the time without any heartbeat, not even its own node's, after which the driver assumes that its
	// process has stalled. It is also the age at which one node's report is too old to judge by.
	deafAfter = 3 * time.Second
	// permitLasts is how long after a safety check the driver tells a node to restart, and answerLasts how long after
	// its heartbeat the node obeys.
	permitLasts = 2 * time.Second
	answerLasts = 2 * time.Second
	// retryUnsafe is the pause after a batch was released as unsafe, in which repairs and other rollouts can proceed.
	retryUnsafe = 10 * time.Second
)
