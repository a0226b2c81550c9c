package lineage

// Limits, sizes and intervals, each with its reason.
const (
	// maxStarts is the number of start IDs that a store keeps, and sends when it opens a stream to another node. They
	// take 1 KiB. A start that lies further back can no longer be checked.
	maxStarts = 128
)
