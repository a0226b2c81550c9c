package recorder

import (
	"bufio"
	"encoding/binary"
	"hash/crc32"
	"io"
	"iter"
	"slices"
)

// A record starts with three little-endian numbers: the CRC-32 of all that follows (4 bytes), the length of the data
// (4), and the time (8). The checksum of zeros is not zero, so zeros that a crash has left at the end of a file are not
// mistaken for a record.
const headerBytes = 16

func appendRecord(b []byte, r Record) []byte {
	start := len(b)
	b = binary.LittleEndian.AppendUint32(b, 0)
	b = binary.LittleEndian.AppendUint32(b, uint32(len(r.Data)))
	b = binary.LittleEndian.AppendUint64(b, uint64(r.UnixMicros))
	b = append(b, r.Data...)
	binary.LittleEndian.PutUint32(b[start:], crc32.ChecksumIEEE(b[start+4:]))
	return b
}

// decode returns the records before the first one that is incomplete, damaged, or longer than maxBytes. Data is valid
// until the next record.
func decode(file io.Reader, maxBytes int64) iter.Seq[Record] {
	return func(yield func(Record) bool) {
		in, b := bufio.NewReader(file), make([]byte, headerBytes)
		for {
			if _, err := io.ReadFull(in, b[:headerBytes]); err != nil {
				return
			}
			n := int64(binary.LittleEndian.Uint32(b[4:]))
			if n > maxBytes {
				return
			}
			b = slices.Grow(b[:headerBytes], int(n))[:headerBytes+n]
			if _, err := io.ReadFull(in, b[headerBytes:]); err != nil ||
				crc32.ChecksumIEEE(b[4:]) != binary.LittleEndian.Uint32(b) {
				return
			}
			if !yield(Record{int64(binary.LittleEndian.Uint64(b[8:])), b[headerBytes:]}) {
				return
			}
		}
	}
}
