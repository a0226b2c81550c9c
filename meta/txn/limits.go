package txn

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxRanges limits the ranges of a transaction: 64 GiB of data. Under contention they are locked one after the other, which takes seconds for as many.
	MaxRanges = 1024
	// attempts limits the attempts of a transaction. With the pauses between them, they outlast RequestTimeout.
	attempts = 20
	// Patience is the age of an intent at which its range assumes that the coordinator has failed: many times the duration of a transaction, and short enough
	// to free the keys within a second. It doubles, up to maxPatience, for a transaction that was aborted for taking longer.
	Patience    = 500 * time.Millisecond
	maxPatience = 4 * time.Second
	// RecordPatience is the age of a record at which the anchor range completes the transaction. A record holds nothing up.
	RecordPatience = 2 * time.Second
	// RecoveryInterval is the interval at which a node looks for such intents and records, while it has any.
	RecoveryInterval = 100 * time.Millisecond
)
