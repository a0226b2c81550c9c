package wal

import (
	"encoding/binary"
	"errors"
	"io"
	"time"
)

// Finding a time in the WAL
//
// With recovery_target_time, PostgreSQL replays everything before the first commit after that time. That includes the
// records of transactions that began later, and some of those destroy files before they commit: DROP DATABASE and DROP
// TABLESPACE. So a restore looks up where the last transaction before its target ends, and stops there instead.
//
// This file reads only the headers of pages and records, and the time at the start of a transaction's last record. That
// format is the same in all supported versions. It verifies no checksums, because the replay does.

// SegmentReader passes the content of an archived segment to read. It returns ErrNoSegment if the archive lacks it.
type SegmentReader func(name string, read func(io.Reader) error) error

// ErrNoSegment is the error of a SegmentReader at a gap in the archive, and after its end.
var ErrNoSegment = errors.New("the archive lacks the segment")

// outcome is a record that commits, aborts or prepares a transaction.
type outcome struct {
	end  uint64 // the LSN after the record
	time time.Time
}

// outcomeScanner finds the outcomes in consecutive segments.
type outcomeScanner struct {
	head     []byte // the start of a record that continues on the next page, or nil
	outcomes []outcome
}

// The layout of the WAL, from xlog_internal.h, xlogrecord.h and xact.h.
const (
	pageBytes           = 8192
	pageHeaderBytes     = 24
	longPageHeaderBytes = 40
	pageContinuesRecord = 0x0001
	pageHasLongHeader   = 0x0002

	recordHeaderBytes = 24
	recordHeadBytes   = 64 // covers the time of every outcome

	transactionManager  = 1
	operationMask       = 0x70
	operationPrepare    = 0x10
	lastOutcomeCode     = 0x40 // COMMIT, PREPARE, ABORT, COMMIT_PREPARED and ABORT_PREPARED
	prepareTimeOffset   = 16
	postgresEpochMicros = 946_684_800_000_000

	shortDataTag = 255
)

// tagBytes has the length of each tag that may precede the data of an outcome: the ID of the top-level transaction, the
// replication origin, and the long and the short form of the data's length.
var tagBytes = map[byte]int{252: 5, 253: 3, 254: 5, shortDataTag: 2}

// FindTime locates a time in the WAL after the LSN from. last is the end of the last transaction up to that time, or 0
// if there is none. next is the end of the first later transaction, or 0 if the archive ends before one.
func (b Branch) FindTime(t time.Time, from uint64, read SegmentReader) (last, next uint64, _ error) {
	start, err := b.skipEarlierSegments(t, b.RoundDown(from), read)
	if err != nil {
		return 0, 0, err
	}
	var s outcomeScanner
	for ; ; start += b.SegmentBytes {
		outcomes, err := s.scan(b, start, read)
		if errors.Is(err, ErrNoSegment) {
			return last, 0, nil
		} else if err != nil {
			return 0, 0, err
		}
		for _, o := range outcomes {
			if o.time.After(t) {
				return last, o.end, nil
			}
			last = o.end
		}
	}
}

// skipEarlierSegments returns start, or the start of a later segment in which a transaction has ended up to time t. It
// takes steps that first double and then halve, so that it downloads only a few of the segments.
func (b Branch) skipEarlierSegments(t time.Time, start uint64, read SegmentReader) (uint64, error) {
	hasOvershot := false
	for step := b.SegmentBytes; step >= b.SegmentBytes; {
		outcomes, err := new(outcomeScanner).scan(b, start+step, read)
		if err != nil && !errors.Is(err, ErrNoSegment) {
			return 0, err
		}
		if len(outcomes) > 0 && !outcomes[0].time.After(t) {
			start += step
		} else {
			hasOvershot = true
		}
		if hasOvershot {
			step /= 2
		} else {
			step *= 2
		}
	}
	return start, nil
}

// scan returns the outcomes that end in a segment. It misses one that begins in a segment that it has not scanned.
func (s *outcomeScanner) scan(b Branch, start uint64, read SegmentReader) ([]outcome, error) {
	s.outcomes = nil
	err := read(b.Segment(start), func(segment io.Reader) error {
		page := make([]byte, pageBytes)
		for lsn := start; lsn < start+b.SegmentBytes; lsn += pageBytes {
			if _, err := io.ReadFull(segment, page); err != nil {
				return err
			}
			if hasMore := s.scanPage(lsn, page); !hasMore {
				s.head = nil
				break
			}
		}
		return nil
	})
	return s.outcomes, err
}

// scanPage reports whether the segment may have more records. The rest of a segment is unused after a switch.
func (s *outcomeScanner) scanPage(lsn uint64, page []byte) (hasMore bool) {
	order := binary.NativeEndian
	flags, address, remaining := order.Uint16(page[2:]), order.Uint64(page[8:]), int(order.Uint32(page[16:]))
	if address != lsn {
		return false
	}
	at := pageHeaderBytes
	if flags&pageHasLongHeader != 0 {
		at = longPageHeaderBytes
	}
	if flags&pageContinuesRecord != 0 {
		at = s.consume(lsn, page, at, remaining)
	}
	for at < pageBytes {
		length := int(order.Uint32(page[at:]))
		if length < recordHeaderBytes {
			return false
		}
		s.head = make([]byte, 0, recordHeadBytes) // this abandons a record that a crash has cut off
		at = s.consume(lsn, page, at, length)
	}
	return true
}

// consume reads the part of a record that begins at an offset of a page, and returns the offset after that part.
// remaining is the length of this part and of all later ones.
func (s *outcomeScanner) consume(lsn uint64, page []byte, at, remaining int) int {
	part := page[at:min(at+remaining, pageBytes)]
	s.head = append(s.head, part[:min(len(part), cap(s.head)-len(s.head))]...)
	if len(part) < remaining {
		return pageBytes
	}
	end := (at + remaining + 7) &^ 7
	if t, ok := outcomeTime(s.head); ok {
		s.outcomes = append(s.outcomes, outcome{end: lsn + uint64(end), time: t})
	}
	s.head = nil
	return end
}

// outcomeTime returns the time in the head of a record, if the record is an outcome.
func outcomeTime(head []byte) (_ time.Time, ok bool) {
	if len(head) < recordHeaderBytes {
		return time.Time{}, false
	}
	operation, manager := head[16]&operationMask, head[17]
	if manager != transactionManager || operation > lastOutcomeCode {
		return time.Time{}, false
	}
	at := recordHeaderBytes
	for isLast := false; !isLast; {
		if at >= len(head) || tagBytes[head[at]] == 0 {
			return time.Time{}, false
		}
		isLast = head[at] >= shortDataTag-1
		at += tagBytes[head[at]]
	}
	if operation == operationPrepare {
		at += prepareTimeOffset
	}
	if at+8 > len(head) {
		return time.Time{}, false
	}
	return time.UnixMicro(postgresEpochMicros + int64(binary.NativeEndian.Uint64(head[at:]))), true
}
