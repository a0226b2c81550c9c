package operation

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// minBytesForEstimate is the minimum amount of data for which the remaining time is estimated from bytes instead of
	// from the number of replicas. The size of a nearly empty store does not fall when replicas leave.
	minBytesForEstimate = 1 << 20
	// StalledAfter is the time without progress after which an operation shows why it waits. It is longer than one step
	// in the move of a small range.
	StalledAfter = 3 * time.Second // varies in [time.Second, 3 * time.Second]
	// estimateInterval is the minimum interval between updates of an operation's record that change only its estimate.
	// Each update is a write to `sys`.
	estimateInterval = 5 * time.Second // varies in [time.Second, 5 * time.Second]
	// drainProgressInterval is the minimum interval between updates of a drain's record that change only its figures.
	// Each hand-over would otherwise cause a write to `sys`, after which all nodes read the operations again.
	drainProgressInterval = 500 * time.Millisecond
	// SettleTime is how long a scheduler's earlier decisions may still move replicas or leaders to a node after it was
	// cordoned, drained or marked as leaving. Assignments expire after a few seconds without renewal, and the index
	// lags slightly.
	SettleTime = 10 * time.Second
	// MaxExamples is the number of remaining ranges that an operation lists as examples. It asks the schedulers why
	// these ranges have not moved.
	MaxExamples = 3 // varies in [1, 3]
	// maxNodes limits the nodes of an operation. One transaction updates their records together with the operation, so
	// this is below MaxTxnOps.
	maxNodes = 100
	// MaxLateness is how late a scheduled operation may start. A cluster that was down must not carry out the work of
	// the night in the morning.
	MaxLateness = 10 * time.Minute
	// maxScheduleAhead catches a mistyped year.
	maxScheduleAhead = 366 * 24 * time.Hour
	// maxScheduled and maxScheduledBytes limit the scheduled operations, because every step of an operation reads all.
	maxScheduled      = 64
	maxScheduledBytes = 128 << 10
)
