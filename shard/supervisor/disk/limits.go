package disk

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// ProbeInterval is the pause between two test writes to a disk. Each costs a commit of the file system's journal,
	// and the pause adds to a failover.
	ProbeInterval = time.Second
	// checkBytes is the size of the write of CheckWrite. A smaller file could fit into its inode on a full disk.
	checkBytes = 4096
	// A disk is almost full if free < min(lowDiskBytes, size/lowDiskDivisor). A database
	// may well write lowDiskBytes of log between two checkpoints.
	lowDiskBytes   = 1 << 30
	lowDiskDivisor = 10
	// Between two looks at the free space, Guard pauses for one millisecond per freeBytesPerMillisecond that are free,
	// and at most for maxGuardInterval. At 5 GB/s, a program writes a tenth of the free space in that time.
	freeBytesPerMillisecond = 50_000_000
	maxGuardInterval        = 20 * time.Millisecond
)
