package supervisor

import (
	"time"

	"github.com/cairndb/cairn/shard"
)

// Limits of the configuration and of the agent's process.
const (
	// defaultUnresponsiveAfter is longer than the stalls of a busy machine. A needless failover ends all sessions.
	defaultUnresponsiveAfter = 5 * time.Second
	// defaultHookTimeout is long enough for a call of a cloud provider's API.
	defaultHookTimeout = 30 * time.Second
	// maxSocketPath is the limit of Linux for the path of a Unix socket. maxSocketName is the part of it that the name
	// of a socket in the agent's directory may take, with its slash.
	maxSocketPath = 107
	maxSocketName = 15
	// headerTimeout keeps idle connections from piling up on the HTTP port.
	headerTimeout = 5 * time.Second
	// modesInterval is how soon the agent notices that its directory was opened to the group.
	modesInterval = time.Second
)

// Limits of a Storage.
const (
	// followInterval is how often a follower asks its leader for its position. After leaderSeenWithin without an
	// answer, it no longer names that leader to clients.
	followInterval   = 500 * time.Millisecond
	leaderSeenWithin = 2 * time.Second
	// idleInterval is how often the kit observes an idle server whose driver is a Prober. It delays only what a probe
	// does not show, such as the first reads of a client, or a failed snapshot.
	idleInterval = 2 * time.Second
	// connectWithin is how long a server may take to begin a copy. A primary may first wait for other replicas.
	connectWithin = 15 * time.Second
	// caughtUpWithin is the lag up to which a follower has caught up. It allows for replicas that acknowledge only once
	// a second.
	caughtUpWithin = 2 * time.Second
	// detachTimeout is how long a server may take to answer if nothing depends on the answer, or the server can be
	// killed.
	detachTimeout = time.Second
	// watchdogInterval is how often the kit checks the lease for a server without a module. It is a fraction of a
	// lease.
	watchdogInterval = 50 * time.Millisecond
	// firstLeaseTimeout is how long the watchdog waits for a new leader's first lease, once Lead has returned.
	firstLeaseTimeout = 5 * time.Second
	// yieldWait is how long a leader whose lease has ended for a hand-over waits for Yield, before it reports a
	// failure.
	yieldWait = 2 * time.Second
	// silencePoll is how soon the kit looks at the process of a server that has not answered. It adds to the failover
	// of a suspended primary. A longer gap than maxSilenceStep between two looks is a pause of the whole machine.
	silencePoll    = 50 * time.Millisecond
	maxSilenceStep = 2 * time.Second
	// blockedAfter is the silence after which a primary that is not suspended is reported. It is longer than most
	// forks and syncs.
	blockedAfter = 500 * time.Millisecond
	// idleAfter is how long a silent server counts as busy after it has last used the CPU or the disk.
	idleAfter = time.Second
	// interruptAfter is how long one command may keep a server from answering. It leaves time for several attempts, one
	// per interruptInterval, before Cairn considers a failover.
	interruptAfter    = shard.BusyPatience - 5*time.Second
	interruptInterval = time.Second
	// checkTimeout limits the tests of Check, so that it answers within the 3 s for which Cairn waits.
	checkTimeout = 2500 * time.Millisecond
	// inspectInterval is how often an Inspector tests its server. It limits the age of the findings in an election.
	inspectInterval = 5 * time.Second
	// senderPoll is how often the kit looks for a child that sends all data, while a follower has not caught up. The
	// child runs without a limit until then, and later pauses make up for that.
	senderPoll = 20 * time.Millisecond
	// sendingKnownFor is how long a sender is paced without a new observation of the log that piles up for it.
	sendingKnownFor = 5 * time.Second
	// maxFailedStarts is the number of servers in a row that may exit before Cairn hears of it.
	maxFailedStarts = 3
	// stableAfter is how long a server must run before its exit no longer counts as part of a crash loop.
	stableAfter = 10 * time.Second
	// hungFactor multiplies unresponsive_after for a follower that is silent, or does not replicate. No client waits
	// for a follower, so the kit gives it much more time than a leader before it intervenes.
	hungFactor = 6
	// busyFactor takes the place of hungFactor while the silent server uses the CPU or the disk. With the default, it
	// allows five minutes for one command, and still ends an endless loop.
	busyFactor = 60
	// shutdownTimeout is how long an agent that exits waits for a server whose files do not grow. It covers the sync of
	// a large snapshot.
	shutdownTimeout = 10 * time.Minute
	// neverKill is the limit of process.Process.Stop for a server that must not be killed.
	neverKill = time.Duration(1<<63 - 1)
)

// A server is promised at most its machine's memory less 1/memorySlackDivisor, because machines of one type differ a
// little.
const memorySlackDivisor = 20
