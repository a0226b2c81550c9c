package drill

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Ledger records the acknowledged rows of a drill. The zero value is empty. It is not safe for concurrent use.
type Ledger struct {
	rows         []uint64 // ascending
	lastAckedAt  base.Instant
	longestPause time.Duration
}

// OnAcknowledged records a row. Rows and times must not decrease.
func (l *Ledger) OnAcknowledged(row uint64, now base.Instant) {
	if len(l.rows) > 0 {
		assert.Debug(row > l.rows[len(l.rows)-1], "a drill writes a row twice")
		l.longestPause = max(l.longestPause, now.Sub(l.lastAckedAt))
	}
	l.rows = append(l.rows, row)
	l.lastAckedAt = now
}

// LongestPause returns the longest time between two acknowledgements.
func (l *Ledger) LongestPause() time.Duration { return l.longestPause }

// Judge concludes a part from the rows that it has found. done says what the part has done. Additional rows are no
// fault, because a write without an acknowledgement may have taken effect.
func (l *Ledger) Judge(r *metapb.DrillResult, found []uint64, done string) {
	found = slices.Sorted(slices.Values(found))
	missing := slices.DeleteFunc(slices.Clone(l.rows), func(row uint64) bool {
		_, isFound := slices.BinarySearch(found, row)
		return isFound
	})
	r.Rows = uint64(len(l.rows))
	r.MissingRows = uint64(len(missing))
	switch {
	case len(l.rows) == 0:
		Conclude(r, Failed, "%s, but no write was acknowledged", done)
	case len(missing) > 0:
		Conclude(r, Failed, "%s, but %d of %d acknowledged rows are missing", done, len(missing), len(l.rows))
	default:
		Conclude(r, Passed, "%s", done)
	}
}
