package rollout

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// The bake time is how long a changed batch is observed before the rollout continues. It is divided into
	// goodWindows windows. A window has ten heartbeats with defaultBake, and one with minBake.
	defaultBake = 30 * time.Second
	minBake     = 3 * time.Second
	// defaultDeadline leaves time for a reboot. The deadline starts again while a database recovers or hands over.
	defaultDeadline = 10 * time.Minute
	// maxDuration limits all durations in a policy, so that they cannot overflow.
	maxDuration = 366 * 24 * time.Hour
	// defaultSlowdown is the factor by which the latency or the share of errors may rise. It is well above their
	// variation on a healthy node.
	defaultSlowdown = 2
	// A node passes after goodWindows good windows, and fails after badWindows bad windows. A single bad window is
	// tolerated, because a compaction may have caused it.
	goodWindows = 3
	badWindows  = 2
	// badWindowsOfRestart is higher, because a restart cannot be taken back: waiting is all that can help.
	badWindowsOfRestart = 2 * goodWindows
	// A latency counts as falling if it is below the lowest earlier one by this factor, which exceeds its usual noise.
	fallingFactor = 0.8
	// minBaseline is the shortest time from which a baseline is taken. Its median ignores two unusual seconds.
	minBaseline = 5 * time.Second
	// A baseline needs this many requests per second. Cairn's own writes need more, because the nodes make some
	// themselves, and each of them waits for a disk.
	minRequestRate = 2
	minWriteRate   = 20
	// A window is measured if measuredShare of its seconds have a sample. That is below a half, because every other
	// heartbeat may repeat a reading. Traffic is steady if steadyShare of the seconds have a sample.
	measuredShare = 0.33
	steadyShare   = 0.75
	// minSilence is the shortest time in which the absence of requests means anything: clients must reconnect after a
	// hand-over, and the counters pass through two caches.
	minSilence = 3 * time.Second
	// A restarted node that leads at least manyLeaders ranges is expected to have traffic. If it leads fewer, all of
	// them may be idle.
	manyLeaders = 8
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
	// maxHandOverAge is how long after a hand-over a node stops without another one. It outlasts the gap between two
	// permits, so that a node does not hand over again and again without stopping.
	maxHandOverAge = 10 * time.Second
	// The pause after a hand-over that has failed doubles between these limits. The first pause lets a copy that has
	// just restarted catch up. The last one leaves several attempts within the default deadline.
	minHandOverPause = time.Second
	maxHandOverPause = time.Minute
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
	// surveyLead is how long before the maintenance window opens a waiting rollout needs surveys again. It exceeds the
	// time between NeedsSurvey and Step.
	surveyLead = time.Minute
)
