package lending

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxLoan limits how long an agent may serve without a new message of its node. A restarted node treats its leases
	// as lent for that long. Loans of active ranges are shorter, because their leases rest on shorter periods of
	// support.
	MaxLoan = 500 * time.Millisecond
	// minLoan is the shortest loan. All shards share one deadline, so a lease that is about to expire is withdrawn
	// instead of stopping the others. A healthy lease has more than 100 ms left.
	minLoan = 60 * time.Millisecond
	// renewals is the number of renewals per loan period, which leaves two thirds of it for delays.
	renewals = 3
	// Timeout, plus failover_after, is the time after which an agent that does not answer is detached, and
	// other nodes take over its shards.
	Timeout = time.Second
)
