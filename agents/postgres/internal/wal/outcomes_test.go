package wal

import (
	"compress/gzip"
	"encoding/binary"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

// recordedBranch describes the segments in testdata, which PostgreSQL 15 has written.
var recordedBranch = Branch{Timeline: 1, SegmentBytes: 1 << 20}

func readRecorded(name string, read func(io.Reader) error) error {
	f, err := os.Open(filepath.Join("testdata", name+".gz"))
	if errors.Is(err, fs.ErrNotExist) {
		return ErrNoSegment
	} else if err != nil {
		return err
	}
	defer f.Close()
	plain, err := gzip.NewReader(f)
	if err != nil {
		return err
	}
	return read(plain)
}

// The times and the positions are those that pg_waldump prints.
func TestFindTimeAgreesWithWALDump(t *testing.T) {
	var previous uint64
	find := func(at time.Time, wantNext uint64) {
		t.Helper()
		last, next, err := recordedBranch.FindTime(at, 0x1200028, readRecorded)
		if last != previous || next != wantNext || err != nil {
			t.Errorf("%s: got %X, %X and the error %v, want %X and %X", at, last, next, err, previous, wantNext)
		}
	}
	var at time.Time
	for _, o := range []struct {
		micros int
		end    uint64
	}{
		{699694, 0x1200788},
		{699905, 0x12007F0}, // an abort
		{700014, 0x1200928}, // PREPARE TRANSACTION
		{700171, 0x1200958}, // COMMIT PREPARED
		{705962, 0x1200B30},
		{710384, 0x1200BB0}, // with a replication origin
		{735304, 0x141B728}, // after a record that spans three segments
		{737446, 0x14346B8}, // with the long form of the length
		{738506, 0x1500090}, // after a switch
	} {
		if previous != 0 {
			find(at, o.end)
		}
		at = time.Date(2027, 1, 4, 1, 17, 26, o.micros*1000, time.UTC)
		find(at.Add(-time.Microsecond), o.end)
		previous = o.end
	}
	find(at, 0)
}

func TestFindTimeReportsUnreadableArchive(t *testing.T) {
	for _, broken := range []string{"12", "13"} {
		reader := func(name string, read func(io.Reader) error) error {
			if strings.HasSuffix(name, broken) {
				return fs.ErrPermission
			}
			return readRecorded(name, read)
		}
		if _, _, err := recordedBranch.FindTime(time.Time{}, 0x1200028, reader); !errors.Is(err, fs.ErrPermission) {
			t.Errorf("segment %s: got %v, want the reader's error", broken, err)
		}
	}
}

// Segment n has one commit at second n, which continues from its first page to its second.
func TestFindTimeReadsFewSegments(t *testing.T) {
	b, order, reads := Branch{Timeline: 1, SegmentBytes: 2 * pageBytes}, binary.NativeEndian, 0
	generate := func(name string, read func(io.Reader) error) error {
		reads++
		n, _ := strconv.ParseUint(name[16:], 16, 64)
		segment := make([]byte, b.SegmentBytes)
		first, second := segment[:pageBytes], segment[pageBytes:]
		order.PutUint64(first[8:], n*b.SegmentBytes)
		order.PutUint32(first[pageHeaderBytes:], pageBytes-pageHeaderBytes-8) // leaves 8 bytes for the commit
		order.PutUint32(first[pageBytes-8:], 34)
		order.PutUint16(second[2:], pageContinuesRecord)
		order.PutUint64(second[8:], n*b.SegmentBytes+pageBytes)
		order.PutUint32(second[16:], 26)
		rest := second[pageHeaderBytes:]
		rest[9] = transactionManager
		rest[16] = shortDataTag
		order.PutUint64(rest[18:], n*1e6)
		return read(strings.NewReader(string(segment)))
	}
	last, next, err := b.FindTime(time.UnixMicro(postgresEpochMicros+5000*1e6), 0, generate)
	want := 5000*b.SegmentBytes + pageBytes + pageHeaderBytes + 32
	if last != want || next != want+b.SegmentBytes || err != nil || reads > 30 {
		t.Errorf("got %X, %X and the error %v after %d reads, want %X after at most 30", last, next, err, reads, want)
	}
}
