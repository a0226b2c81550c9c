package front

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"net/http"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// write is the writer. Frames that are added during one write go out with the next.
func (c *conn) write(wire net.Conn) {
	var batch bytes.Buffer
	for c.take(&batch) {
		if _, err := wire.Write(batch.Bytes()); err != nil {
			c.close()
			return
		}
		if batch.Reset(); batch.Cap() > unsentBytes {
			batch = bytes.Buffer{}
		}
	}
	// Errors mean that the socket is closed.
	_ = c.socket.SetDeadline(time.Now().Add(lingerTimeout))
	if half, ok := wire.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite()
	}
}

// take waits for frames, and exchanges them for an empty batch. It returns false if there will be no more.
func (c *conn) take(batch *bytes.Buffer) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.out.Len() == 0 && c.state < lingering {
		c.writable.Wait()
	}
	if c.out.Len() == 0 || c.state == closed {
		return false
	}
	if c.out.Len() < smallWriteBytes {
		c.mu.Unlock()
		runtime.Gosched()
		c.mu.Lock()
	}
	*batch, c.out = c.out, *batch
	c.fill()
	c.changed.Signal()
	return true
}

// The rest of this file adds frames to the next write. c.mu is held, and the caller wakes the writer.

// fill lets the streams with queued bytes take turns, one frame each.
func (c *conn) fill() {
	for c.turns.Len() > 0 && c.window > 0 && c.out.Len() < writeBytes {
		st := c.turns.Front().Value.(*stream)
		c.turns.MoveToBack(st.turn)
		st.writeQueued(min(st.queued, st.window, c.window, frameBytes))
	}
}

// schedule keeps a stream in c.turns exactly while it can send.
func (st *stream) schedule() {
	switch can := st.queued > 0 && st.window > 0; {
	case can && st.turn == nil:
		st.turn = st.c.turns.PushBack(st)
	case !can && st.turn != nil:
		st.c.turns.Remove(st.turn)
		st.turn = nil
	}
}

// widen changes the stream's window. It returns false if that overflows.
func (st *stream) widen(by int) bool {
	if int64(st.window)+int64(by) > math.MaxInt32 {
		return false
	}
	st.window += by
	st.schedule()
	return true
}

// send sends an encoded message, or queues it. It frees the buffers.
func (st *stream) send(message mem.BufferSlice) {
	c, size := st.c, message.Len()
	var prefix [prefixBytes]byte
	if st.header.compressor != nil {
		prefix[0] = 1
	}
	binary.BigEndian.PutUint32(prefix[1:], uint32(size))
	st.writeHeader()
	if size += prefixBytes; st.queued > 0 || size > min(st.window, c.window, frameBytes) || c.out.Len() >= writeBytes {
		st.queue, st.queued = append(st.queue, mem.SliceBuffer(bytes.Clone(prefix[:]))), st.queued+prefixBytes
		st.enqueue(message)
		return
	}
	st.startData(size)
	c.out.Write(prefix[:])
	for _, b := range message {
		c.out.Write(b.ReadOnlyData())
	}
	message.Free()
}

func (st *stream) enqueue(data mem.BufferSlice) {
	st.queue, st.queued = append(st.queue, data...), st.queued+data.Len()
	st.schedule()
	st.c.fill()
}

// startData writes the header of a DATA frame. The Framer would need the payload in one piece, and copy it twice.
func (st *stream) startData(size int) {
	c := st.c
	var h [frameHeaderBytes]byte
	binary.BigEndian.PutUint32(h[:], uint32(size)<<8|uint32(http2.FrameData))
	binary.BigEndian.PutUint32(h[5:], st.id)
	c.out.Write(h[:])
	c.window, st.window, c.responded = c.window-size, st.window-size, true
}

// writeQueued writes one frame with the first bytes of the queue.
func (st *stream) writeQueued(size int) {
	st.startData(size)
	st.queued -= size
	for size > 0 {
		rest := st.queue[0].ReadOnlyData()[st.offset:]
		n := min(size, len(rest))
		st.c.out.Write(rest[:n])
		if size, st.offset = size-n, st.offset+n; n == len(rest) {
			st.queue[0].Free()
			st.queue[0], st.queue, st.offset = nil, st.queue[1:], 0
		}
	}
	st.schedule()
	if st.queued == 0 && st.finished {
		st.writeTrailer()
	} else if st.queued < streamQueueBytes {
		st.changed.Broadcast()
	}
}

// writeHeader starts the response, unless it has started.
func (st *stream) writeHeader() {
	if !st.started {
		st.encodeHeader()
		st.c.writeBlock(st.id, false)
	}
}

func (st *stream) encodeHeader() {
	c, h := st.c, st.header
	st.started = true
	if h.httpStatus == http.StatusOK {
		c.encode(":status", "200")
	} else {
		c.encode(":status", strconv.Itoa(h.httpStatus))
	}
	c.encode("content-type", h.contentType)
	if h.compressor != nil {
		c.encode("grpc-encoding", h.compressor.Name())
	}
	c.encodeMetadata(st.headerMD)
}

// writeTrailer sends the status, and closes the stream.
func (st *stream) writeTrailer() {
	c := st.c
	if len(st.headerMD) > 0 {
		st.writeHeader()
	} else if !st.started {
		st.encodeHeader() // gRPC's "trailers only"
	}
	if st.err == nil {
		c.encode("grpc-status", "0")
	} else {
		c.encodeStatus(st.err)
	}
	c.encodeMetadata(st.trailerMD)
	c.writeBlock(st.id, true)
	if !st.ended {
		_ = c.framer.WriteRSTStream(st.id, http2.ErrCodeNo) // the client may stop sending
	}
	st.close()
}

func (c *conn) encodeStatus(err error) {
	s, ok := status.FromError(err)
	if !ok {
		s = status.FromContextError(err)
	}
	c.encode("grpc-status", strconv.Itoa(int(s.Code())))
	c.encode("grpc-message", percentEncode(s.Message()))
	if p := s.Proto(); len(p.GetDetails()) > 0 {
		if raw, err := proto.Marshal(p); err == nil { // fails for a message that is not UTF-8
			c.encode("grpc-status-details-bin", base64.RawStdEncoding.EncodeToString(raw))
		}
	}
}

func percentEncode(message string) string {
	var b strings.Builder
	for _, c := range []byte(strings.ToValidUTF8(message, "\uFFFD")) {
		if c < ' ' || c > '~' || c == '%' {
			fmt.Fprintf(&b, "%%%02X", c)
		} else {
			b.WriteByte(c)
		}
	}
	return b.String()
}

func (c *conn) encodeMetadata(md metadata.MD) {
	for name, values := range md {
		for _, v := range values {
			if strings.HasSuffix(name, binarySuffix) {
				v = base64.RawStdEncoding.EncodeToString([]byte(v))
			}
			if !reserved(name) {
				c.encode(name, v)
			}
		}
	}
}

func (c *conn) encode(name, value string) {
	_ = c.encoder.WriteField(hpack.HeaderField{Name: name, Value: value}) // to a buffer
}

// writeBlock writes the fields that were encoded since its last call.
func (c *conn) writeBlock(id uint32, endsStream bool) {
	first := c.block.Next(frameBytes)
	_ = c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: first, EndStream: endsStream, EndHeaders: c.block.Len() == 0})
	for c.block.Len() > 0 {
		next := c.block.Next(frameBytes)
		_ = c.framer.WriteContinuation(id, c.block.Len() == 0, next)
	}
	c.block.Reset()
	c.responded = true
}

// writeReset also wakes the writer.
func (c *conn) writeReset(id uint32, code http2.ErrCode) {
	_ = c.framer.WriteRSTStream(id, code)
	c.writable.Signal()
}
