package operation

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// estimateBytes is the least size from which the remaining time is estimated by bytes. The size of a nearly empty
	// store does not fall when replicas leave.
	estimateBytes = 1 << 20
	// OperationStalled is the time without progress after which an operation shows why it waits: longer than one step
	// of a small range.
	OperationStalled = 3 * time.Second
	// operationEstimateEvery is the minimum interval at which an operation's record is written only for a new estimate,
	// because each is a write to `sys`.
	operationEstimateEvery = 5 * time.Second
	// OperationSettle is how long earlier decisions may still affect a node after it was marked. Assignments expire
	// after a few seconds without renewal, and the index lags slightly.
	OperationSettle = 10 * time.Second
	// OperationSome limits the ranges that an operation lists as remaining, and about which it asks the schedulers.
	// They are examples.
	OperationSome = 3
	// operationNodes limits the nodes of an operation. One transaction updates their records together with the
	// operation, so this is below MaxTxnOps.
	operationNodes = 100
)
