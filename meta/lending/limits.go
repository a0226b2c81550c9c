package lending

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxLoan limits how long an agent may serve without a new message of its node. A restarted node treats its leases
	// as lent for that long. The loan of an active range is shorter than MaxLoan, because its lease rests on shorter
	// periods of support than that of an idle range.
	MaxLoan = 500 * time.Millisecond
	// minLoan is the shortest loan. All shards share one deadline, so one lease that is about to expire would stop them
	// all. Such a lease is not lent. A healthy lease has more than 100 ms left.
	minLoan = 60 * time.Millisecond
	// renewalsPerLoan is the number of renewals per loan period, so a renewal may be delayed by two thirds of the
	// period.
	renewalsPerLoan = 3
	// LoanTimeout, plus failover_after, is the time after which an agent that does not answer is detached, and
	// other nodes take over its shards.
	LoanTimeout = time.Second
)
