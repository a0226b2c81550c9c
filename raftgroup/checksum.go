package raftgroup

import (
	"encoding/binary"
	"errors"
	"hash/crc32"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// The leader puts a checksum before the commands of a new entry (commands.go). It stays with them through memory, the
// network and the log, until each replica applies them (docs/design/storage.md):
//
//	checksumMark (2 bytes), CRC-32C of the commands (4 bytes), commands
//
// The log of a store from version 0.4 can have commands without a checksum. They start with the upper bytes of a node
// ID, which are 0, or with batchMark. So either byte of the mark identifies the format, and one changed byte cannot
// hide that there is a checksum.
const (
	checksumMark  = 0xC5
	checksumBytes = 6
)

// ErrChecksum reports that an entry has changed since it was proposed.
var ErrChecksum = errors.New("the entry does not match its checksum")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// HasChecksum reports whether the data of an entry, or the context of a conf change, has a checksum.
func HasChecksum(data []byte) bool {
	return len(data) >= checksumBytes && (data[0] == checksumMark || data[1] == checksumMark)
}

// VerifyEntry returns ErrChecksum if the commands of an entry have a checksum that does not match.
func VerifyEntry(e *raftpb.Entry) error {
	data := e.GetData()
	if e.GetType() == raftpb.EntryConfChangeV2 {
		var cc raftpb.ConfChangeV2
		if err := proto.Unmarshal(data, &cc); err != nil {
			return err
		}
		data = cc.GetContext()
	}
	if !HasChecksum(data) {
		return nil
	}
	if data[0] != data[1] || binary.BigEndian.Uint32(data[2:]) != crc32.Checksum(data[checksumBytes:], castagnoli) {
		return ErrChecksum
	}
	return nil
}

// withChecksum puts a checksum before encoded commands.
func withChecksum(commands []byte) []byte {
	data := append(make([]byte, 0, checksumBytes+len(commands)), checksumMark, checksumMark)
	data = binary.BigEndian.AppendUint32(data, crc32.Checksum(commands, castagnoli))
	return append(data, commands...)
}
