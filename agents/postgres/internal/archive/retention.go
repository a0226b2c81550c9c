package archive

import (
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/supervisor"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

// A standby gives up WAL first
//
// A standby keeps WAL that it has replayed only for others: for the archive, for copies of slots, and for the standbys
// that it would have as a primary. The primary has the same WAL. If all copies kept it to the end, their disks would
// be full at the same moment, and none could take over.

// StandbyBudget returns the WAL that fits beside a reserve. Receiving or removing WAL does not change that amount.
func StandbyBudget(s wal.Space) conf.WALBudget {
	reserve := standbyReserveFactor * max(supervisor.DiskReserve(s.Size), FullDiskBytes)
	step := reserve / walBudgetSteps
	room := s.Replayed + s.Free - min(reserve, s.Replayed+s.Free)
	bytes := room - room%step
	worthwhile := min(step, max(s.Free, minTrimBytes))
	return conf.WALBudget{Limited: true, Bytes: bytes, Exceeded: s.Free < reserve && s.Replayed > bytes+worthwhile}
}
