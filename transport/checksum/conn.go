package checksum

import (
	"bufio"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"net"
	"slices"

	"google.golang.org/grpc/mem"
)

// A record is a header and a payload. The header has three numbers of four bytes, in big-endian order:
//
//   - the length of the payload;
//   - the CRC-32C of all payloads so far, which also reveals records that are lost or repeated;
//   - the CRC-32C of these eight bytes, so that the reader never waits for a payload of a wrong length.
const headerBytes = 12

// ErrDamaged is the error of a connection that has received damaged data.
var ErrDamaged = errors.New("checksum mismatch: data was damaged on its way between two nodes")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// conn sends and receives records. One goroutine may read while another one writes. Any error is final.
type conn struct {
	net.Conn
	onDamage func(from net.Addr)
	writeSum uint32

	reader  *bufio.Reader
	header  [headerBytes]byte
	unread  []byte // verified payload
	readSum uint32
	readErr error
}

func newConn(raw net.Conn, onDamage func(net.Addr)) *conn {
	return &conn{Conn: raw, onDamage: onDamage, reader: bufio.NewReader(raw)}
}

// Write implements net.Conn.
func (c *conn) Write(p []byte) (written int, err error) {
	buffer := mem.DefaultBufferPool().Get(min(headerBytes+len(p), maxRecordBytes))
	defer mem.DefaultBufferPool().Put(buffer)
	for payload := range slices.Chunk(p, maxRecordBytes-headerBytes) {
		c.writeSum = crc32.Update(c.writeSum, castagnoli, payload)
		record := binary.BigEndian.AppendUint32((*buffer)[:0], uint32(len(payload)))
		record = binary.BigEndian.AppendUint32(record, c.writeSum)
		record = binary.BigEndian.AppendUint32(record, crc32.Checksum(record, castagnoli))
		if _, err := c.Conn.Write(append(record, payload...)); err != nil {
			return written, err
		}
		written += len(payload)
	}
	return written, nil
}

// Read implements net.Conn.
func (c *conn) Read(p []byte) (int, error) {
	if len(c.unread) == 0 && c.readErr == nil {
		c.unread, c.readErr = c.readRecord(p)
		if errors.Is(c.readErr, ErrDamaged) {
			c.onDamage(c.RemoteAddr())
		}
	}
	n := copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, c.readErr
}

// readRecord returns the next payload. It uses buffer if the payload fits.
func (c *conn) readRecord(buffer []byte) ([]byte, error) {
	if _, err := io.ReadFull(c.reader, c.header[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(c.header[:])
	if crc32.Checksum(c.header[:8], castagnoli) != binary.BigEndian.Uint32(c.header[8:]) || size > maxRecordBytes {
		return nil, ErrDamaged
	}
	if int(size) > len(buffer) {
		buffer = make([]byte, size)
	}
	payload := buffer[:size]
	if _, err := io.ReadFull(c.reader, payload); err != nil {
		return nil, err
	}
	c.readSum = crc32.Update(c.readSum, castagnoli, payload)
	if c.readSum != binary.BigEndian.Uint32(c.header[4:]) {
		return nil, ErrDamaged
	}
	return payload, nil
}
