package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Branch is the WAL that leads to a timeline: the segments that a recovery to that timeline reads.
type Branch struct {
	Timeline     shard.Epoch
	History      string // the timeline's history file
	SegmentBytes uint64
}

// segmentHeader is XLogLongPageHeaderData.
type segmentHeader struct {
	_, Address, _, SystemID uint64
	SegmentBytes            uint32
}

var (
	// SegmentPattern is the glob pattern for the name of a segment.
	SegmentPattern = strings.Repeat("[0-9A-F]", 24)
	// ErrDamagedSegment means that a file does not have the length or the header that its name implies.
	ErrDamagedSegment = errors.New("damaged segment")
)

// ReadBranch returns the branch of a timeline that the server has reached.
func (d Dir) ReadBranch(timeline shard.Epoch) (Branch, error) {
	size, err := d.segmentBytes()
	var history []byte
	if err == nil && timeline > 1 {
		history, err = os.ReadFile(d.server.Path("pg_wal", HistoryName(timeline)))
	}
	return Branch{Timeline: timeline, History: string(history), SegmentBytes: uint64(size)}, err
}

// RoundDown returns the start of the segment that contains an LSN.
func (b Branch) RoundDown(lsn uint64) uint64 { return lsn - lsn%b.SegmentBytes }

// End returns the ForkLSN of a timeline.
func (b Branch) End(timeline shard.Epoch) uint64 { return ForkLSN(b.History, b.Timeline, timeline) }

// timelineAt returns the timeline of the segment that contains an LSN. A segment with a fork belongs to the later
// timeline, whose file starts with a copy of the earlier records.
func (b Branch) timelineAt(lsn uint64) shard.Epoch {
	for line := range strings.Lines(b.History) {
		var ancestor shard.Epoch
		var fork string
		if _, err := fmt.Sscan(line, &ancestor, &fork); err == nil && lsn < b.RoundDown(ParseLSN(fork)) {
			return ancestor
		}
	}
	return b.Timeline
}

// IsInherited reports whether the segment that contains an LSN was completed by an earlier primary.
func (b Branch) IsInherited(lsn uint64) bool { return b.timelineAt(lsn) != b.Timeline }

// Segment returns the name of the segment that contains an LSN.
func (b Branch) Segment(lsn uint64) string {
	return fmt.Sprintf("%08X%08X%08X", uint64(b.timelineAt(lsn)), lsn>>32, uint64(uint32(lsn))/b.SegmentBytes)
}

// HistoryOf returns the history file of the timeline or of an ancestor, and a placeholder for any other timeline.
func (b Branch) HistoryOf(timeline shard.Epoch) string {
	if b.End(timeline) == 0 {
		return Placeholder
	}
	history, _, _ := strings.Cut(b.History, fmt.Sprintf("\n%d\t", timeline))
	return history
}

// HasSegment reports whether pg_wal has a segment that is in use.
func (d Dir) HasSegment(name string) bool {
	_, used, err := ReadSegmentStart(d.server.Path("pg_wal", name))
	return used && err == nil
}

// CompleteSegments returns the starts of the segments that the server has written or received to their end, by name.
// It leaves out a segment that a later timeline has replaced.
func (d Dir) CompleteSegments() (map[string]shard.Position, error) {
	b, err := d.ReadBranch(1)
	if err != nil {
		return nil, err
	}
	var used []shard.Position // in the order of their timelines
	for _, path := range d.Files(SegmentPattern) {
		if start, ok, err := ReadSegmentStart(path); err != nil {
			return nil, err
		} else if ok {
			used = append(used, start)
		}
	}
	if len(used) > 0 {
		b, err = d.ReadBranch(used[len(used)-1].Epoch)
	}
	complete := map[string]shard.Position{}
	for _, start := range used {
		if err == nil && b.timelineAt(start.Offset) == start.Epoch {
			name := b.Segment(start.Offset)
			if d.HasSegment(b.Segment(start.Offset+b.SegmentBytes)) ||
				disk.Exists(d.StatusFile(name, ReadySuffix)) {
				complete[name] = start
			}
		}
	}
	return complete, err
}

// OtherDatabase is the error for a segment with an unexpected system identifier.
type OtherDatabase struct{ Found, want uint64 }

func (e OtherDatabase) Error() string {
	return fmt.Sprintf("the archive belongs to another database (system identifier %d, not %d)", e.Found, e.want)
}

// CheckSegment returns an error unless a file has the length and the header of the segment that its name implies.
func CheckSegment(path string, systemID uint64) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	var header segmentHeader
	info, err := f.Stat()
	if err != nil {
		return err
	}
	_, used, err := ReadSegmentStart(path)
	if errors.Join(err, binary.Read(f, binary.NativeEndian, &header)) != nil || !used ||
		info.Size() != int64(header.SegmentBytes) {
		return fmt.Errorf("%w %s", ErrDamagedSegment, filepath.Base(path))
	} else if header.SystemID != systemID {
		return OtherDatabase{Found: header.SystemID, want: systemID}
	}
	return nil
}

// ReadSegmentStart returns the position at which a WAL segment starts. used is false for a segment that was allocated
// or recycled for later use: its first page does not have the address that its name implies.
func ReadSegmentStart(path string) (start shard.Position, used bool, err error) {
	f, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) { // a restartpoint has just removed it
		return start, false, nil
	} else if err != nil {
		return start, false, err
	}
	defer f.Close()
	var header struct{ _, Address uint64 } // the start of XLogPageHeaderData
	var high, segment uint64
	info, err := f.Stat()
	if err == nil {
		err = binary.Read(f, binary.NativeEndian, &header)
	}
	if errors.Is(err, io.EOF) { // an empty file
		return start, false, nil
	} else if err != nil {
		return start, false, err
	}
	_, err = fmt.Sscanf(filepath.Base(path), "%8X%8X%8X", &start.Epoch, &high, &segment)
	start.Offset = high<<32 + segment*uint64(info.Size())
	return start, header.Address == start.Offset, err
}

// SegmentTimeline returns the timeline in the name of a WAL file, or 0 for an empty name.
func SegmentTimeline(name string) (timeline shard.Epoch) {
	_, _ = fmt.Sscanf(name, "%8X", &timeline) // not every tool reports its newest segment
	return timeline
}

// segmentBytes returns the size of the server's WAL segments.
func (d Dir) segmentBytes() (int64, error) {
	for _, path := range d.Files(SegmentPattern) {
		if info, err := os.Stat(path); err == nil && info.Size() > 0 { // a restartpoint may have just removed it
			return info.Size(), nil
		}
	}
	return 0, fmt.Errorf("%s has no segment", d.server.Path("pg_wal"))
}
