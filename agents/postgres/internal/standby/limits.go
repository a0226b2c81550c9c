package standby

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// maxRewinds is the number of rewinds without success after which a copy is cloned. The second one helps if the
	// first found nothing to do.
	maxRewinds = 2
	// restartAfter is how long a standby may fail to stream without a known cause before it is restarted.
	restartAfter = 15 * time.Second
	// maxUpstreamPause limits how late a copy notices that a foreign primary admits it again, or has stopped.
	maxUpstreamPause = 10 * time.Second
	// maxSlotAdvance limits the bytes of WAL that a standby decodes for one slot in one upkeep. Decoding them takes
	// much less than session.QueryTimeout.
	maxSlotAdvance = 128 << 20
	// backfillPerUpkeep is how long one upkeep fetches old WAL for slots, and backfillChunkBytes is the size of one
	// request. Together they stay within session.QueryTimeout even at 2 Mbit/s.
	backfillPerUpkeep  = time.Second
	backfillChunkBytes = 256 << 10
	// restartForLoginsAfter is how long a standby may refuse every login before it is restarted. It keeps acknowledging
	// commits meanwhile, and an operator may be in the middle of an installation.
	restartForLoginsAfter = 30 * time.Second
	// clientMemory is how long a standby remembers a client of the primary, of which it keeps at most maxClients. A
	// pool of connections opens its next session within that time.
	clientMemory = 10 * time.Minute
	maxClients   = 4096
	// resumeReplayAfter is how long commits may wait for a standby whose replay is paused, before the agent resumes the
	// replay. It gives another standby time to restart. After a failover, local.StuckAfter applies instead.
	resumeReplayAfter = 15 * time.Second
)
