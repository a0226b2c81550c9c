package memory

// Limits and sizes, each with its reason.
const (
	// MinLimit is the least memory for which a node sizes itself. Its largest response then still holds a frame.
	MinLimit Limit = 128 << 20
	// DefaultLimit applies if the memory of the process is unknown. It is also the most that a node takes by default
	// from a database with which it shares a process or a container.
	DefaultLimit Limit = 1 << 30
	// dedicatedLimit is the memory up to which a node without a configured limit counts on the whole machine. Its
	// largest response, 512 MiB, then holds a page of kube-apiserver: 10,000 objects of 50 KB.
	dedicatedLimit Limit = 8 << 30
	// sharedFraction is the divisor for a node's share of memory that also belongs to a database.
	sharedFraction = 4
	// ampleLimit is the memory at which the buffers of watches, about 400 MiB in all, have their full sizes.
	ampleLimit Limit = 4 << 30
	// responsesFraction is the divisor for the main pool of a Budget. All pools together are about twice as large, and
	// a response exists twice while it is encoded. So responses take at most about half of the memory.
	responsesFraction = 8
	// SmallRequestBytes is the size up to which a request is not charged, because it is smaller than the call's own
	// overhead. So leases, locks and health checks never wait.
	SmallRequestBytes = 4 << 10
	// limitPerCall is the memory that a node needs to permit one more open call of each kind. A small write takes up
	// to 50 KB while it runs, so small writes take at most a fifth of the memory.
	limitPerCall = 256 << 10
	// RequestWindowBytes is how much of a request a client can send before the node reads it. It is the smallest
	// flow-control window of gRPC.
	RequestWindowBytes = 64 << 10
	// unreadFraction, receivingFraction and runningFraction are the divisors for the pools of an Intake. With 512 MiB,
	// a thousand large requests of one connection can wait. A write exists about eight times while it runs: decoded, as
	// a command, in the log, in the messages to the followers, in the engine's batch, and as an event. Small writes to
	// the same range queue behind those that run.
	unreadFraction    = 6
	receivingFraction = 16
	runningFraction   = 128
	// freeBytes is how much an Account may use without asking its Budget, so that small reads take no lock.
	freeBytes = 64 << 10 // varies in [1, 64 << 10]
	// A read that has found no room waits for retryFactor times what it had collected, and at least for retryBytes.
	// So the attempts that are abandoned cost little more than the last one, and the usual page needs one retry.
	retryFactor = 4
	retryBytes  = 2 << 20 // varies in [4 << 10, 2 << 20]
)
