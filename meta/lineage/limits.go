package lineage

// Limits, sizes and intervals, each with its reason.
const (
	// lineageStarts is the number of start IDs that a store keeps, and sends when it opens a stream: 1 KiB. Copies of a
	// store that are older than that are not detected.
	lineageStarts = 128
)
