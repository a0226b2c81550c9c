package rollout

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// The bake time is how long a changed batch is observed before the rollout continues. It is divided into
	// goodWindows windows. A window has ten heartbeats with defaultBake, and one with minBake.
	defaultBake = 30 * time.Second
	minBake     = 3 * time.Second
	// defaultDeadline leaves time for a reboot, and for a database to recover.
	defaultDeadline = 10 * time.Minute
	// maxDuration limits all durations in a policy, so that they cannot overflow.
	maxDuration = 366 * 24 * time.Hour
	// defaultSlowdown is the factor by which a node's latency or error rate may rise. It is well above the variation of
	// a healthy node.
	defaultSlowdown = 2
	// A node passes after goodWindows good windows, and fails after badWindows bad windows. A single bad window is
	// tolerated, because a compaction may have caused it.
	goodWindows = 3
	badWindows  = 2
	// minRequests is the number of requests needed to establish the normal latency of a node.
	minRequests = 200
	// Latencies and error rates below these floors count as equal: clients do not notice the difference.
	latencyFloor = time.Millisecond
	errorFloor   = 0.01
	// A restarted node that leads at least manyLeaders ranges is expected to have traffic. If it leads fewer, all of
	// them may be idle.
	manyLeaders = 8
	// maxControl limits the size of the control group, the nodes with which a batch is compared. They are stored in the
	// rollout's record, and this many give a steady median.
	maxControl = 15
	// maxSamples limits the heartbeats of one node in a window. Older heartbeats are dropped.
	maxSamples = 600
	// maxBatch limits the nodes that change together.
	maxBatch = 100
	// maxPolicyItems limits the number of stages and of checks in a policy, and maxCheckBytes the length of a check.
	// Heartbeats carry the checks, and must stay small.
	maxPolicyItems = 16
	maxCheckBytes  = 512
	// downAfter is the time without a heartbeat after which the driver counts a node as down: longer than a failover of
	// `sys` on a busy machine.
	downAfter = 10 * time.Second
	// staleAfter is the age at which a node's report is too old to use. If no heartbeat at all arrives for this long,
	// not even from its own node, the driver assumes that its process has stalled.
	staleAfter = 3 * time.Second
	// permitTTL is how long after a safety check the driver may still tell a node to restart.
	permitTTL = 2 * time.Second
	// maxAnswerAge is how long after sending a heartbeat a node still obeys a restart order in the response.
	maxAnswerAge = 2 * time.Second
	// unsafeRetryDelay is the pause after a batch was released as unsafe, in which repairs and other rollouts can
	// proceed.
	unsafeRetryDelay = 10 * time.Second // varies in [time.Second, 10 * time.Second]
)

// Limits, sizes and intervals, each with its reason.
const (
	// MaxDocumentBytes limits the size of a document's text, and the size of its schema. They are stored together in
	// one record in `sys`.
	MaxDocumentBytes = 256 << 10
	// maxExpansion limits how much larger than MaxDocumentBytes YAML aliases may make a document.
	maxExpansion = 4
	// maxDepth limits the nesting of a document. Real settings nest far less, and decoders allow far more.
	maxDepth = 64
	// VersionsKept is the number of versions in the history of a document. Older ones are kept only while nodes may
	// need them.
	VersionsKept = 100
	// MaxDocuments limits the documents of a cluster. Every heartbeat mentions each of them.
	MaxDocuments = 64
	// maxCauses limits the number of schema violations that one error message lists.
	maxCauses = 5
)
