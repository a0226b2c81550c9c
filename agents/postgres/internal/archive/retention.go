package archive

import (
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// How much WAL a copy keeps
//
// This file decides that, without I/O. Every copy keeps the WAL that the archive lacks (walToKeep), but a standby gives
// up WAL first (StandbyBudget).
//
// A standby keeps WAL that it has replayed only for others: for the archive, for copies of slots, and for the standbys
// that it would have as a primary. The primary has the same WAL. If all copies kept it to the end, their disks would
// be full at the same moment, and none could take over.

// walToKeep returns the wal_keep_size that covers twice the unarchived bytes, within a share of the disk. It moves in
// powers of two, because each change reloads the server.
func walToKeep(unarchived, diskBytes uint64) uint64 {
	keep := uint64(conf.MinKeepWALBytes)
	for keep < 2*unarchived {
		keep *= 2
	}
	return min(keep, diskBytes/local.SlotDiskDivisor)
}

// StandbyReserve returns the bytes that a standby keeps free on a disk of the given size.
func StandbyReserve(size uint64) uint64 {
	return standbyReserveFactor * max(disk.Reserve(size), FullDiskBytes)
}

// StandbyBudget returns the WAL that fits beside a reserve. Receiving or removing WAL does not change that amount.
func StandbyBudget(s wal.Space) conf.WALBudget {
	reserve := StandbyReserve(s.Size)
	step := reserve / walBudgetSteps
	room := s.Replayed + s.Free - min(reserve, s.Replayed+s.Free)
	bytes := room - room%step
	worthwhile := min(step, max(s.Free, minTrimBytes))
	return conf.WALBudget{Limited: true, Bytes: bytes, Exceeded: s.Free < reserve && s.Replayed > bytes+worthwhile}
}
