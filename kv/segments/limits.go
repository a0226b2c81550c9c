package segments

// Limits, sizes and intervals, each with its reason.
const (
	// SegmentBytes is the size at which the next segment begins, and keepSegments is the number of full segments that
	// are kept. Together they exceed the longest log of a range (40 MiB), so the entries of a busy range are truncated
	// before their segment is released.
	SegmentBytes = 8 << 20 // varies in [4 << 10, 8 << 20]
	keepSegments = 6       // varies in [1, 6]
	// growBytes is the step in which a new file is extended with zeros. If a write does not grow the file, its sync
	// need not update the file's metadata, which halves the bytes written. Larger steps would waste space in small
	// stores.
	growBytes = 256 << 10 // varies in [1, 256 << 10]
	pageBytes = 4 << 10
	// spareBufferBytes limits the write buffer that is kept for reuse: several times what a node at full load appends
	// during one sync.
	spareBufferBytes = 1 << 20 // varies in [1, 1 << 20]
)
