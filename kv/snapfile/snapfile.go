// Package snapfile implements the file format of a snapshot. Files are written and read as streams of blocks, each
// with its own checksum.
//
//	magic                    16 bytes
//	blocks                   Beginning; Records…; for each keyspace: Keyspace, Leases…, Versions…, KeyspaceEnd; Ending
//	zeros                    until the file's length is a multiple of 512
//	SHA-256                  32 bytes, of all preceding bytes
//
// A block is
//
//	kind      1 byte
//	length    4 bytes, big-endian length of the payload
//	checksum  8 bytes, xxhash64 of the block's offset in the file, its kind, its length and its payload
//	payload
//
// Because the checksum covers the offset, a missing, duplicate or misplaced block is detected at once. The padding and
// the final hash follow the format of etcd's snapshots, because etcd's client checks the length to detect an incomplete
// file.
//
// Only a complete snapshot has Records, and node/maintenance encrypts such a file as a whole. This package only knows
// records and versions of keys, not ranges or stores.
package snapfile

import (
	"errors"
	"fmt"

	"github.com/cairndb/cairn/internal/base"
)

const (
	magic = "cairn snapshot 1"

	headerLen = 1 + 4 + 8
	sector    = 512 // bytes
)

// Kind is the type of a block.
type Kind uint8

// The block kinds. Their numbers are stored.
const (
	Beginning Kind = iota + 1
	Keyspace
	Leases
	Versions
	KeyspaceEnd
	Ending
	Records
)

func (k Kind) String() string {
	switch k {
	case Beginning:
		return "Beginning"
	case Keyspace:
		return "Keyspace"
	case Versions:
		return "Versions"
	case Leases:
		return "Leases"
	case KeyspaceEnd:
		return "KeyspaceEnd"
	case Ending:
		return "Ending"
	case Records:
		return "Records"
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// CorruptError is the error for a corrupt file.
type CorruptError struct {
	At  int64 // offset of the block, or where the missing data should be
	Why string
}

func (e *CorruptError) Error() string {
	return fmt.Sprintf("the snapshot is corrupt at byte %d: %s", e.At, e.Why)
}

// FormatError is the error for a file that is not a Cairn snapshot.
type FormatError struct{ Why string }

func (e *FormatError) Error() string { return "not a Cairn snapshot: " + e.Why }

// ErrEtcd is the FormatError for a snapshot of etcd.
var ErrEtcd error = &FormatError{"it looks like an etcd snapshot: convert it with cairn snapshot convert"}

// ErrEncrypted is the error for a file that has to be decrypted first.
var ErrEncrypted = errors.New("the snapshot is encrypted")

// Version is a version of a key.
type Version struct {
	Key      []byte
	Revision base.Revision
	Record   []byte // encoded by eval.AppendRecord
}
