package apply

// Limits, sizes and intervals, each with its reason.
const (
	// DeleteBytes limits the keys and values deleted by one log entry: about 16,000 small ones, which take some tens of
	// milliseconds. Larger deletions use several entries. maxBulkDeletes limits the unfinished ones of a range.
	DeleteBytes    = 4 << 20
	maxBulkDeletes = 16
	// leaseSpans limits the spans in a lease's record. Above that, two neighbouring spans are merged, which costs an
	// extra detachment in each range between them. leaseDetachGroups is the number of lease groups for which a range
	// stores the latest detachment. An attachment that races with a detachment in its group is repeated, so thousands
	// of detachments per second delay few.
	leaseSpans        = 64
	leaseDetachGroups = 256
)
