package pages

import (
	"encoding/binary"
	"slices"
)

// This file has PostgreSQL's checksum of a page, from src/include/storage/checksum_impl.h. The algorithm is part of the
// format on disk, so it is the same in all versions.

const (
	// checksumOffset is the place of pd_checksum in the header of a page, after the LSN.
	checksumOffset = 8
	fnvPrime       = 16777619
)

// initialSums start the 32 hashes, each of which covers one column of the page's words.
var initialSums = [32]uint32{
	0x5B1F36E9, 0xB8525960, 0x02AB50AA, 0x1DE66D2A, 0x79FF467A, 0x9BB9F8A3, 0x217E7CD2, 0x83E13D2C,
	0xF8D4474F, 0xE39EB970, 0x42C6AE16, 0x993216FA, 0x7B093B5D, 0x98DAFF3C, 0xF718902A, 0x0B1C9CDB,
	0xE58F764B, 0x187636BC, 0x5D7B3BB1, 0xE73DE7DE, 0x92BEC979, 0xCCA6C0B2, 0x304A0979, 0x85AA43D4,
	0x783125BB, 0x6CA8EAA2, 0xE407EAC6, 0x4B5CFC3E, 0x9FBF8C76, 0x15CA20BE, 0xF2CA9FD3, 0x959BD756,
}

// isIntact reports whether a page has the checksum of a block of its relation. A page of zeros has never been written,
// and may be incomplete after the disk was full.
func isIntact(page []byte, pageBytes int, block uint32) bool {
	if len(page) == pageBytes && binary.NativeEndian.Uint16(page[checksumOffset:]) == checksum(page, block) {
		return true
	}
	return !slices.ContainsFunc(page, func(b byte) bool { return b != 0 })
}

func checksum(page []byte, block uint32) uint16 {
	sums := initialSums
	var firstRow [4 * len(sums)]byte
	copy(firstRow[:], page)
	clear(firstRow[checksumOffset : checksumOffset+2])
	mixRow(&sums, firstRow[:])
	for row := range slices.Chunk(page[len(firstRow):], len(firstRow)) {
		mixRow(&sums, row)
	}
	var zeros [len(firstRow)]byte
	mixRow(&sums, zeros[:])
	mixRow(&sums, zeros[:])
	result := block
	for _, sum := range sums {
		result ^= sum
	}
	return uint16(result%65535 + 1)
}

func mixRow(sums *[32]uint32, row []byte) {
	for i := range sums {
		mixed := sums[i] ^ binary.NativeEndian.Uint32(row[4*i:])
		sums[i] = mixed*fnvPrime ^ mixed>>17
	}
}

// lsnOf returns the end of the last WAL record that has changed a page.
func lsnOf(page []byte) uint64 {
	return uint64(binary.NativeEndian.Uint32(page))<<32 | uint64(binary.NativeEndian.Uint32(page[4:]))
}
