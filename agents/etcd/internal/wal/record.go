package wal

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// A segment is a sequence of frames, followed by zeros. A frame has a header of 8 bytes, a record, and padding up to a
// multiple of 8 bytes. The header has the length of the record in its low 56 bits, and that of the padding above them.
// Each record has the checksum of the data of all records up to itself.

// record is etcd's walpb.Record.
type record struct {
	kind uint64
	crc  uint32
	data []byte
	size int64 // of its frame, in bytes
}

// The kinds of records.
const (
	kindMetadata = iota + 1
	kindEntry
	kindHardState
	kindChecksum // starts a segment with the checksum at the end of the previous one
	kindSnapshot
)

// The fields of a record.
const kindField, crcField, dataField = 1, 2, 3

const (
	headerBytes = 8
	lengthBits  = 56
	hasPadding  = 0x80 // a flag in the header's highest byte
)

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	errDamaged = errors.New("a record is damaged")
)

// decoder reads records, and verifies their checksums.
type decoder struct {
	in  io.Reader
	crc uint32
}

// next returns io.EOF at the end of the segment, and errDamaged for a record that is torn or damaged.
func (d *decoder) next() (record, error) {
	r, err := readRecord(d.in)
	if err != nil {
		return r, err
	}
	if r.kind != kindChecksum && r.crc != crc32.Update(d.crc, castagnoli, r.data) {
		return r, errDamaged
	}
	d.crc = r.crc
	return r, nil
}

func readRecord(in io.Reader) (record, error) {
	var header uint64
	err := binary.Read(in, binary.LittleEndian, &header)
	switch {
	case errors.Is(err, io.ErrUnexpectedEOF):
		return record{}, errDamaged
	case err != nil:
		return record{}, err
	case header == 0:
		return record{}, io.EOF
	}
	length, padding := int64(header&(1<<lengthBits-1)), int64(header>>lengthBits%headerBytes)
	body, err := io.ReadAll(io.LimitReader(in, length+padding)) // a damaged length must not be allocated
	if err != nil {
		return record{}, err
	} else if int64(len(body)) < length+padding {
		return record{}, errDamaged
	}
	m, err := parseMessage(body[:length])
	return record{
		kind: m.numbers[kindField],
		crc:  uint32(m.numbers[crcField]),
		data: m.bytes[dataField],
		size: headerBytes + length + padding,
	}, err
}

// encoder writes records with their checksums.
type encoder struct {
	out io.Writer
	crc uint32
}

func (e *encoder) write(kind uint64, data []byte) error {
	e.crc = crc32.Update(e.crc, castagnoli, data)
	frame := make([]byte, headerBytes)
	frame = protowire.AppendVarint(protowire.AppendTag(frame, kindField, protowire.VarintType), kind)
	frame = protowire.AppendVarint(protowire.AppendTag(frame, crcField, protowire.VarintType), uint64(e.crc))
	if len(data) > 0 {
		frame = protowire.AppendBytes(protowire.AppendTag(frame, dataField, protowire.BytesType), data)
	}
	header := uint64(len(frame) - headerBytes)
	padding := -header % headerBytes
	if padding > 0 {
		header |= (hasPadding | padding) << lengthBits
	}
	binary.LittleEndian.PutUint64(frame, header)
	_, err := e.out.Write(append(frame, make([]byte, padding)...))
	return err
}

func (e *encoder) writeMessage(kind uint64, m proto.Message) error {
	data, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return e.write(kind, data)
}

// message has the first fields of a protocol buffer whose type only etcd's server defines, by their numbers.
type message struct {
	numbers [dataField + 1]uint64
	bytes   [dataField + 1][]byte
}

func parseMessage(data []byte) (m message, _ error) {
	for len(data) > 0 {
		field, kind, n := protowire.ConsumeField(data)
		if n < 0 {
			return m, errDamaged
		}
		_, _, tagBytes := protowire.ConsumeTag(data)
		switch {
		case field > dataField:
		case kind == protowire.VarintType:
			m.numbers[field], _ = protowire.ConsumeVarint(data[tagBytes:])
		case kind == protowire.BytesType:
			m.bytes[field], _ = protowire.ConsumeBytes(data[tagBytes:])
		}
		data = data[n:]
	}
	return m, nil
}
