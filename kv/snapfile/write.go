package snapfile

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash"
	"io"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Writer writes a file to a stream. The caller must write the blocks in the order of the format, and must stop after an
// error.
type Writer struct {
	output io.Writer
	sum    hash.Hash
	offset int64

	current *kvpb.KeyspaceEnd // totals of the current keyspace
	total   kvpb.Ending
}

// NewWriter starts a file.
func NewWriter(w io.Writer, b *kvpb.Beginning) (*Writer, error) {
	f := &Writer{output: w, sum: sha256.New()}
	if err := f.write([]byte(magic)); err != nil {
		return nil, err
	}
	return f, f.writeMessage(Beginning, b)
}

// Records writes records of `sys`, in as many blocks as they need.
func (f *Writer) Records(records []*kvpb.Record) error {
	block, size := &kvpb.Records{}, 0
	for i, r := range records {
		block.Records = append(block.Records, r)
		size += proto.Size(r)
		if i+1 < len(records) && size+proto.Size(records[i+1]) < ArchivePageBytes {
			continue
		}
		if err := f.writeMessage(Records, block); err != nil {
			return err
		}
		block, size = &kvpb.Records{}, 0
	}
	return nil
}

// Keyspace starts a keyspace.
func (f *Writer) Keyspace(k *kvpb.Keyspace) error {
	f.current = &kvpb.KeyspaceEnd{}
	return f.writeMessage(Keyspace, k)
}

// Versions writes a payload made by an Encoder. count is its number of versions.
func (f *Writer) Versions(payload []byte, count uint64) error {
	f.current.Versions += count
	return f.writeBlock(Versions, payload)
}

func (f *Writer) Leases(leases []*kvpb.LeaseRecord) error {
	f.current.Leases += uint64(len(leases))
	return f.writeMessage(Leases, &kvpb.Leases{Leases: leases})
}

// EndKeyspace ends the current keyspace.
func (f *Writer) EndKeyspace(compacted base.Revision) error {
	f.current.Compacted = int64(compacted)
	f.total.Keyspaces++
	f.total.Versions += f.current.Versions
	f.total.Leases += f.current.Leases
	return f.writeMessage(KeyspaceEnd, f.current)
}

// Close writes the end of the file, which proves to a reader that the file is complete. It does not close the stream.
func (f *Writer) Close() error {
	if err := f.writeMessage(Ending, &f.total); err != nil {
		return err
	}
	if err := f.write(make([]byte, padding(f.offset))); err != nil {
		return err
	}
	_, err := f.output.Write(f.sum.Sum(nil))
	return err
}

// padding returns the number of zeros that extend a file to a multiple of the sector size.
func padding(length int64) int64 { return (sector - length%sector) % sector }

func (f *Writer) writeMessage(k Kind, m proto.Message) error {
	payload, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return f.writeBlock(k, payload)
}

func (f *Writer) writeBlock(k Kind, payload []byte) error {
	if len(payload) > archiveBlockBytes {
		return fmt.Errorf("archive: block of %d bytes exceeds the maximum size", len(payload))
	}
	h := appendHeader(make([]byte, 0, headerLen), f.offset, k, payload)
	if err := f.write(h); err != nil {
		return err
	}
	return f.write(payload)
}

func (f *Writer) write(b []byte) error {
	_, _ = f.sum.Write(b) // a hash does not fail
	n, err := f.output.Write(b)
	f.offset += int64(n)
	return err
}

// appendHeader appends the header of the block at offset at.
func appendHeader(dst []byte, at int64, k Kind, payload []byte) []byte {
	dst = append(dst, byte(k))
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(payload)))
	return binary.BigEndian.AppendUint64(dst, checksum(at, k, payload))
}

func checksum(at int64, k Kind, payload []byte) uint64 {
	var b [13]byte
	binary.BigEndian.PutUint64(b[:], uint64(at))
	b[8] = byte(k)
	binary.BigEndian.PutUint32(b[9:], uint32(len(payload)))
	h := xxhash.New()
	_, _ = h.Write(b[:]) // a hash does not fail
	_, _ = h.Write(payload)
	return h.Sum64()
}
