// Package segments is an append-only log of opaque records, in files beside the engine. The store keeps the new entries
// of all its Raft logs here. An entry is then written to disk only once, whereas the engine would rewrite it with each
// flush and compaction (docs/design/storage.md).
//
//	raft/000007.seg   header | frame | frame | …        the oldest segment; released when there are too many
//	raft/000008.seg   header | frame | torn frame       the log ended here in a crash
//	raft/000009.seg   header | frame | stale bytes      the newest; its file held an earlier segment
//
//	header   magic, number, salt, length of the previous segment, CRC-32C
//	frame    salt, CRC-32C, length, records: one write and one sync
//	record   length, bytes
//
// The salt is different for each segment, so stale bytes and the contents of records are never taken for a frame. A
// frame is written only when the previous one is durable. Only the last frame can therefore be torn, and a bad frame
// anywhere else is corruption. Damage to the last frame cannot be told from a torn write.
//
// A key in the engine names the first and the last segment, so that a missing file is noticed.
package segments
