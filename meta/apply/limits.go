package apply

// Limits, sizes and intervals, each with its reason.
const (
	// DeleteBytes limits the size of the keys and values that one log entry deletes. It allows about 16,000 small keys,
	// which take some tens of milliseconds. Larger deletions use several entries.
	DeleteBytes = 4 << 20 // varies in [256, 4 << 20]
	// maxBulkDeletes limits the number of unfinished bulk deletions in a range.
	maxBulkDeletes = 16
	// maxLeaseSpans limits the number of spans in a lease's record. Above the limit, two neighboring spans are joined,
	// which costs an extra detachment in each range between them.
	maxLeaseSpans = 64 // varies in [1, 64]
	// leaseDetachGroups is the number of groups into which leaseGroup hashes lease ids. An attachment must be retried
	// if it races with a detachment in the same group. With this many groups, retries are rare even at thousands of
	// detachments per second.
	leaseDetachGroups = 256
)
