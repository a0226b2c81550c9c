package wal

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// End is the end of the WAL of a standby that is disconnected from its primary.
type End struct {
	shard.Position
	Replayed   uint64 // the server has replayed at least up to this LSN
	CannotLoad bool   // the server rejects its configuration files
	NoSession  error  // why the agent had to read the WAL files; nil if the server answered
}

// Output of PostgreSQL's programs.
var (
	dumpedRange = regexp.MustCompile(`WAL statistics between \S+ and (\S+):`)
	noRecord    = regexp.MustCompile(`could not find a valid record after`)
)

// finalShutdown matches the output of pg_waldump if its last record is the checkpoint of a shutdown.
var finalShutdown = regexp.MustCompile(`lsn: (\S+), prev \S+ desc: CHECKPOINT_SHUTDOWN .*\n$`)

// ReadEnd returns the end of the last complete record on the newest timeline that has a complete record. The server
// would stop its replay there, because it completes and syncs each segment before it writes to the next one.
func (d Dir) ReadEnd(ctx context.Context) (end End, err error) {
	control, err := d.server.ControlData(ctx)
	if err != nil {
		return end, err
	}
	end.Replayed = max(ParseLSN(control["Minimum recovery ending location"]),
		ParseLSN(control["Latest checkpoint's REDO location"]))
	last := map[shard.Epoch]string{} // the newest segment of each timeline that is in use
	for _, path := range slices.Backward(d.Files(SegmentPattern)) {
		start, used, err := ReadSegmentStart(path)
		if err != nil {
			return end, err
		} else if !used {
			continue
		}
		end.Epoch = start.Epoch
		if last[end.Epoch] == "" {
			last[end.Epoch] = path
		}
		// If the segments read so far contain no complete record, continue with the previous segment.
		end.Offset, err = d.lastRecordEnd(ctx, start, path, last[end.Epoch])
		if err != nil {
			return end, err
		} else if end.Offset != 0 {
			break
		}
	}
	if end.Offset < end.Replayed {
		return end, fmt.Errorf("it ends at %s, before %s in pg_control", FormatLSN(end.Offset), FormatLSN(end.Replayed))
	}
	return end, nil
}

// MinRecoveryPoint returns the position up to which a standby's files may have the effects of its WAL.
func (d Dir) MinRecoveryPoint(ctx context.Context) (at shard.Position, err error) {
	control, err := d.server.ControlData(ctx)
	if err == nil {
		at.Offset = ParseLSN(control["Minimum recovery ending location"])
		_, err = fmt.Sscan(control["Min recovery ending loc's timeline"], &at.Epoch)
	}
	return at, err
}

// MayBeEndOfPageHeader reports whether an LSN lies so early in its page that only the header may precede it.
func MayBeEndOfPageHeader(lsn uint64) bool {
	offset := lsn % pageBytes
	return offset == pageHeaderBytes || offset == longPageHeaderBytes
}

// lastRecordEnd returns the end of the last record of a timeline in a range of segments, or 0 if they have none. The
// first segment of a timeline starts with records of its parent, which do not count.
func (d Dir) lastRecordEnd(ctx context.Context, start shard.Position, first, last string) (uint64, error) {
	if start.Epoch > 1 {
		history, err := os.ReadFile(d.server.Path("pg_wal", HistoryName(start.Epoch)))
		if err != nil {
			return 0, err
		}
		for line := range strings.Lines(string(history)) {
			if f := strings.Fields(line); len(f) >= 2 {
				start.Offset = max(start.Offset, ParseLSN(f[1]))
			}
		}
	}
	// pg_waldump prints the statistics, and then fails at the end of the WAL.
	out, err := d.server.Run(ctx, "pg_waldump", "--stats", "--start", FormatLSN(start.Offset), first, last)
	switch m := dumpedRange.FindStringSubmatch(out); {
	case m != nil:
		return ParseLSN(m[1]), nil
	case err == nil:
		return 0, fmt.Errorf("pg_waldump prints no range for %s", first)
	case noRecord.MatchString(server.StderrOf(err)):
		return 0, nil
	}
	return 0, err
}

// EndsWithShutdown reports whether the last record of the WAL, which ends at the given position, is the checkpoint of a
// primary's shutdown.
func (d Dir) EndsWithShutdown(ctx context.Context, end shard.Position) bool {
	const (
		tailBytes  = 256  // more than a checkpoint record and a page header
		maxRecords = "32" // more than fit into the tail
	)
	// Try the last page first. A primary that archives switches to a new segment before the checkpoint, and pg_waldump
	// cannot start in the unused rest of the previous one.
	tail := end.Offset - tailBytes
	for _, start := range []uint64{max(tail, (end.Offset-1)&^(pageBytes-1)), tail} {
		// pg_waldump prints the records, and then fails at the end of the WAL.
		out, _ := d.server.Run(ctx, "pg_waldump", "--path", d.server.Path("pg_wal"),
			"--timeline", fmt.Sprint(end.Epoch), "--start", FormatLSN(start), "--limit", maxRecords)
		if m := finalShutdown.FindStringSubmatch(out); m != nil {
			return ParseLSN(m[1]) < end.Offset
		}
	}
	return false
}

// MayHaveCommits reports whether the server's WAL, which ends at end, may have a commit after a position. It reads at
// most the last segment, which a primary begins with its shutdown checkpoint, and never archives.
func (d Dir) MayHaveCommits(ctx context.Context, after, end shard.Position) (bool, error) {
	if end.Epoch < after.Epoch || end.Epoch == after.Epoch && end.Offset <= after.Offset {
		return false, nil
	}
	b, err := d.ReadBranch(end.Epoch)
	if err != nil || b.RoundDown(end.Offset-1) > after.Offset || after.Offset > b.End(after.Epoch) {
		return true, err
	}
	out, err := d.server.Run(ctx, "pg_waldump", "--path", d.server.Path("pg_wal"), "--timeline", fmt.Sprint(end.Epoch),
		"--start", FormatLSN(after.Offset), "--end", FormatLSN(end.Offset), "--rmgr", "Transaction")
	return strings.Contains(out, "desc: COMMIT") || strings.Contains(out, "desc: PREPARE"), err
}
