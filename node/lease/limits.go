package lease

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// leaseAttachTries limits the attempts of a write whose lease is detached from the range at the same time. The
	// lease's anchor range reports the end of the lease as soon as the first detachment starts, so the second attempt
	// nearly always learns that the lease is gone. The constant also limits the retries of keep-alives after splits.
	leaseAttachTries = 4
	// leaseConfineRounds limits how often a revoke confines a lease that is attached again meanwhile. Each round can
	// cost a concurrent write one attempt, so the limit is below leaseAttachTries.
	leaseConfineRounds = leaseAttachTries - 1
	// maxParallelSteps limits the parallel attachments of one write. Few transactions name more leases or ranges.
	maxParallelSteps = 16 // varies in [2, 16]
	// leaseAttachRefusals limits the retries after a range refused an attachment. A range tracks detachments by groups
	// of lease IDs, so it also refuses if it has just detached another lease of the same group. Above the limit, the
	// write fails with a *base.Throttled, which clients may retry.
	leaseAttachRefusals = 16
	// leaseQueryIDs limits the leases in one keep-alive request between nodes, and the items in a page of leases or of
	// a lease's keys: some 100 KB, which the leader handles within milliseconds.
	leaseQueryIDs = 10_000 // varies in [8, 10_000]
	// leaseQueryAttachments limits a page of attachments. Each has spans, whose bounds may be long keys.
	leaseQueryAttachments = 100 // varies in [1, 100]
	// repairPause is the first pause after a failed repair. It doubles up to maxRepairPause, because an operator may
	// need hours to recover the other ranges.
	repairPause    = time.Second
	maxRepairPause = 10 * time.Second
	// LeaseAwait is how long the leader of a range holds a request about leases that are ending. Most end within
	// milliseconds. Requests that arrive at the gateway meanwhile wait at most this long.
	LeaseAwait = 250 * time.Millisecond // varies in [50 * time.Millisecond, 500 * time.Millisecond]
	// leaseKeepAliveQueue limits the keep-alives that wait on a node for the leader of one range. 300,000 clients with
	// a TTL of ten seconds send this many within a second. Clients above the limit are told to retry, and do so within
	// half a second.
	leaseKeepAliveQueue = 100_000
	// maxParallelRevokes limits how many leases with keys in several ranges a node revokes in parallel. Each revocation
	// is a sequence of commits, so it keeps the log of about one range busy.
	maxParallelRevokes = 64 // varies in [8, 64]
)
