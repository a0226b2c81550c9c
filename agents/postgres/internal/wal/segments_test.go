package wal

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestBranchNamesTheSegmentsOfARecovery(t *testing.T) {
	// Timeline 2 ends in the segment in which it began, 3 is unused, and 4 ends exactly with a segment.
	const second, fourth = "1\t0/30000A0\ta\n", "1\t0/30000A0\ta\n\n2\t0/3000F00\tb\n"
	b := Branch{Timeline: 5, History: fourth + "\n4\t1/0\tc\n", SegmentBytes: 16 << 20}
	for lsn, want := range map[uint64]string{
		0x2FFFFFF:   "000000010000000000000002",
		0x3000000:   "000000040000000000000003",
		0xFFFFFFFF:  "0000000400000000000000FF",
		0x100000000: "000000050000000100000000",
	} {
		if got := b.Segment(lsn); got != want {
			t.Errorf("segment(%s): got %s, want %s", FormatLSN(lsn), got, want)
		}
	}
	for timeline, want := range map[shard.Epoch]string{2: second, 3: Placeholder, 4: fourth, 5: b.History} {
		if got := b.HistoryOf(timeline); got != want {
			t.Errorf("historyOf(%d): got %q, want %q", timeline, got, want)
		}
	}
}
