package archive

// Limits, sizes and intervals, each with its reason.
const (
	// ArchivePageBytes limits the data examined by one request for a snapshot of client data. archiveBlockBytes limits
	// a block of the snapshot file: a page and one pair of maximum size, far less than a frame. ArchiveBytesPerSecond
	// limits the total rate at which a node reads for snapshots, and ArchivePagesAtOnce the pages that it reads in
	// parallel for others, as for checksums.
	ArchivePageBytes      = 1 << 20
	archiveBlockBytes     = 4 << 20
	ArchiveBytesPerSecond = 64 << 20
	ArchivePagesAtOnce    = 2
)
