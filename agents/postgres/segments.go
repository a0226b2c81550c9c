package postgres

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// branch is the WAL that leads to a timeline: the segments that a recovery to that timeline reads.
type branch struct {
	timeline     shard.Epoch
	history      string // the timeline's history file
	segmentBytes uint64
}

// segmentHeader is XLogLongPageHeaderData.
type segmentHeader struct {
	_, Address, _, SystemID uint64
	SegmentBytes            uint32
}

var (
	segmentPattern    = strings.Repeat("[0-9A-F]", 24)
	errDamagedSegment = errors.New("damaged segment")
)

// readBranch returns the branch of a timeline that the server has reached.
func (d walDir) readBranch(timeline shard.Epoch) (branch, error) {
	size, err := d.segmentBytes()
	var history []byte
	if err == nil && timeline > 1 {
		history, err = os.ReadFile(d.server.path("pg_wal", historyName(timeline)))
	}
	return branch{timeline: timeline, history: string(history), segmentBytes: uint64(size)}, err
}

// roundDown returns the start of the segment that contains an LSN.
func (b branch) roundDown(lsn uint64) uint64 { return lsn - lsn%b.segmentBytes }

// end returns the forkLSN of a timeline.
func (b branch) end(timeline shard.Epoch) uint64 { return forkLSN(b.history, b.timeline, timeline) }

// timelineAt returns the timeline of the segment that contains an LSN. A segment with a fork belongs to the later
// timeline, whose file starts with a copy of the earlier records.
func (b branch) timelineAt(lsn uint64) shard.Epoch {
	for line := range strings.Lines(b.history) {
		var ancestor shard.Epoch
		var fork string
		if _, err := fmt.Sscan(line, &ancestor, &fork); err == nil && lsn < b.roundDown(parseLSN(fork)) {
			return ancestor
		}
	}
	return b.timeline
}

// isInherited reports whether the segment that contains an LSN was completed by an earlier primary.
func (b branch) isInherited(lsn uint64) bool { return b.timelineAt(lsn) != b.timeline }

// segment returns the name of the segment that contains an LSN.
func (b branch) segment(lsn uint64) string {
	return fmt.Sprintf("%08X%08X%08X", uint64(b.timelineAt(lsn)), lsn>>32, uint64(uint32(lsn))/b.segmentBytes)
}

// historyOf returns the history file of the timeline or of an ancestor, and a placeholder for any other timeline.
func (b branch) historyOf(timeline shard.Epoch) string {
	if b.end(timeline) == 0 {
		return placeholder
	}
	history, _, _ := strings.Cut(b.history, fmt.Sprintf("\n%d\t", timeline))
	return history
}

// hasSegment reports whether pg_wal has a segment that is in use.
func (d walDir) hasSegment(name string) bool {
	_, used, err := readSegmentStart(d.server.path("pg_wal", name))
	return used && err == nil
}

// completeSegments returns the starts of the segments that the server has written or received to their end, by name.
// It leaves out a segment that a later timeline has replaced.
func (d walDir) completeSegments() (map[string]shard.Position, error) {
	b, err := d.readBranch(1)
	if err != nil {
		return nil, err
	}
	var used []shard.Position // in the order of their timelines
	for _, path := range d.files(segmentPattern) {
		if start, ok, err := readSegmentStart(path); err != nil {
			return nil, err
		} else if ok {
			used = append(used, start)
		}
	}
	if len(used) > 0 {
		b, err = d.readBranch(used[len(used)-1].Epoch)
	}
	complete := map[string]shard.Position{}
	for _, start := range used {
		if err == nil && b.timelineAt(start.Offset) == start.Epoch {
			name := b.segment(start.Offset)
			if d.hasSegment(b.segment(start.Offset+b.segmentBytes)) || exists(d.statusFile(name, readySuffix)) {
				complete[name] = start
			}
		}
	}
	return complete, err
}

// otherDatabase is the error for a segment with an unexpected system identifier.
type otherDatabase struct{ found, want uint64 }

func (e otherDatabase) Error() string {
	return fmt.Sprintf("the archive belongs to another database (system identifier %d, not %d)", e.found, e.want)
}

// checkSegment returns an error unless a file has the length and the header of the segment that its name implies.
func checkSegment(path string, systemID uint64) error {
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
	_, used, err := readSegmentStart(path)
	if errors.Join(err, binary.Read(f, binary.NativeEndian, &header)) != nil || !used ||
		info.Size() != int64(header.SegmentBytes) {
		return fmt.Errorf("%w %s", errDamagedSegment, filepath.Base(path))
	} else if header.SystemID != systemID {
		return otherDatabase{found: header.SystemID, want: systemID}
	}
	return nil
}
