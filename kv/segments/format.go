package segments

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Position is a place in the log: the number of a segment in the upper 32 bits, and an offset in the lower ones. Later
// records have higher positions, also after a restart.
type Position uint64

func position(segment uint64, offset int) Position { return Position(segment<<32 | uint64(offset)) }

// Segment returns the number of the segment.
func (p Position) Segment() uint64 { return uint64(p >> 32) }

func (p Position) offset() int { return int(uint32(p)) }

// Ref locates a record.
type Ref struct {
	At        Position
	size, crc uint32
}

func refOf(at Position, record []byte) Ref { return Ref{at, uint32(len(record)), checksum(record)} }

// End returns the position after the record.
func (r Ref) End() Position { return r.At + Position(r.size) }

const (
	magic           = "cairnlg1" // the last character is the version of the format
	headerLen       = len(magic) + 8 + 8 + 4 + 4
	frameHeaderLen  = 8 + 4 + 4
	recordHeaderLen = 4
)

var (
	byteOrder  = binary.BigEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

type header struct {
	number, salt uint64
	previousLen  int
}

func (h header) encode() []byte {
	b := byteOrder.AppendUint64(byteOrder.AppendUint64([]byte(magic), h.number), h.salt)
	b = byteOrder.AppendUint32(b, uint32(h.previousLen))
	return byteOrder.AppendUint32(b, checksum(b))
}

func decodeHeader(b []byte) (h header, ok bool) {
	if len(b) < headerLen {
		return h, false
	}
	fields := b[len(magic):]
	h = header{byteOrder.Uint64(fields), byteOrder.Uint64(fields[8:]), int(byteOrder.Uint32(fields[16:]))}
	return h, bytes.HasPrefix(b, h.encode())
}

// sealFrame fills in the header of a frame. The first frameHeaderLen bytes of frame must be reserved for the header.
func sealFrame(frame []byte, salt uint64) {
	byteOrder.PutUint64(frame, salt)
	byteOrder.PutUint32(frame[12:], uint32(len(frame)-frameHeaderLen))
	byteOrder.PutUint32(frame[8:], checksum(frame[12:]))
}

// frameLen returns the length of the frame at the start of b, or 0 if there is no valid one.
func frameLen(b []byte, salt uint64) int {
	if len(b) < frameHeaderLen || byteOrder.Uint64(b) != salt {
		return 0
	}
	n := frameHeaderLen + int(byteOrder.Uint32(b[12:]))
	if n > len(b) || byteOrder.Uint32(b[8:]) != checksum(b[12:n]) {
		return 0
	}
	return n
}

// containsFrame reports whether a valid frame begins anywhere in b.
func containsFrame(b []byte, salt uint64) bool {
	for mark := byteOrder.AppendUint64(nil, salt); ; b = b[1:] {
		i := bytes.Index(b, mark)
		if i < 0 {
			return false
		}
		b = b[i:]
		if frameLen(b, salt) > 0 {
			return true
		}
	}
}

// scanFrames visits the records of the consecutive valid frames at the start of b, and returns the total length of
// those frames. from is the position of b in the log.
func scanFrames(b []byte, from Position, salt uint64, visit func(Ref, []byte) error) (end int, err error) {
	for n := frameLen(b, salt); n > 0; n = frameLen(b[end:], salt) {
		at := end + frameHeaderLen
		for end += n; at < end; {
			if end-at < recordHeaderLen || int(byteOrder.Uint32(b[at:])) > end-at-recordHeaderLen {
				return 0, corrupt(from.Segment(), "the record at offset %d exceeds its frame", from.offset()+at)
			}
			record := b[at+recordHeaderLen:][:byteOrder.Uint32(b[at:])]
			if err := visit(refOf(from+Position(at+recordHeaderLen), record), record); err != nil {
				return 0, err
			}
			at += recordHeaderLen + len(record)
		}
	}
	return end, nil
}

// readFile returns the contents of a file. It reuses buf.
func readFile(f engine.File, buf []byte) ([]byte, error) {
	size, err := f.Size()
	if err != nil {
		return nil, err
	}
	buf = slices.Grow(buf[:0], int(size))[:size]
	_, err = io.ReadFull(io.NewSectionReader(f, 0, size), buf)
	return buf, err
}

// ScanFrom visits the records after a position in all existing segments, and returns the position from which to
// continue. It does not look for damage or missing files. The simulator uses it to see what a disk holds.
func ScanFrom(dir engine.SegmentDir, from Position, visit func(Ref, []byte) error) (Position, error) {
	numbers, err := dir.List()
	for _, n := range numbers {
		if n < from.Segment() {
			continue
		}
		f, err := dir.Open(n)
		if err != nil {
			return from, err
		}
		b, err := readFile(f, nil)
		if err = errors.Join(err, f.Close()); err != nil {
			return from, err
		}
		if h, ok := decodeHeader(b); ok && h.number == n {
			from = max(from, position(n, headerLen))
			length, err := scanFrames(b[from.offset():], from, h.salt, visit)
			from += Position(length)
			if err != nil {
				return from, err
			}
		}
	}
	return from, err
}

func corrupt(segment uint64, format string, args ...any) error {
	return &base.Corruption{
		Where: fmt.Sprintf("segment %d of the Raft log", segment),
		Cause: fmt.Errorf(format, args...),
	}
}

// bounds are the numbers of the first and the last segment that must exist. Later segments may exist too. Files with
// lower numbers were released, and can be reused.
type bounds struct{ first, last uint64 }

func readBounds(r engine.Reader) (bounds, error) {
	v, err := r.Get(keys.StoreSegments())
	switch {
	case errors.Is(err, engine.ErrNotFound):
		return bounds{first: 1}, nil
	case err != nil:
		return bounds{}, err
	case len(v) != 16:
		return bounds{}, &base.Corruption{
			Where: keys.Pretty(keys.StoreSegments()),
			Cause: errors.New("not two numbers"),
		}
	}
	return bounds{byteOrder.Uint64(v), byteOrder.Uint64(v[8:])}, nil
}

func (b bounds) write(w engine.Writer) error {
	return w.Set(keys.StoreSegments(), byteOrder.AppendUint64(byteOrder.AppendUint64(nil, b.first), b.last))
}
