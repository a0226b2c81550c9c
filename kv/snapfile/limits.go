package snapfile

// Limits, sizes and intervals, each with its reason.
const (
	// ArchivePageBytes limits the data that a node scans to produce one page of a snapshot.
	ArchivePageBytes = 1 << 20
	// archiveBlockBytes limits a block of the file. A block must hold a page plus one key and value of maximum size,
	// and fit into a transport frame.
	archiveBlockBytes = 4 << 20
	// ArchiveBytesPerSecond limits the total rate at which a node reads for snapshots.
	ArchiveBytesPerSecond = 64 << 20
	// ArchivePagesAtOnce limits the pages that a node reads concurrently on behalf of other nodes.
	ArchivePagesAtOnce = 2
)
