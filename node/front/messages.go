package front

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// This file is what a handler sees of its stream. The texts of errors that grpc-go has too are grpc-go's.

var errHeaderSent = status.Error(codes.Internal, "the header of the response is already sent")

// Context implements grpc.ServerStream.
func (st *stream) Context() context.Context { return st.ctx }

// SetHeader implements grpc.ServerStream.
func (st *stream) SetHeader(md metadata.MD) error {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	return st.setHeader(md)
}

// SendHeader implements grpc.ServerStream.
func (st *stream) SendHeader(md metadata.MD) error {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if err := st.setHeader(md); err != nil {
		return err
	}
	st.writeHeader()
	st.c.writable.Signal()
	return nil
}

func (st *stream) setHeader(md metadata.MD) error {
	if st.started {
		return errHeaderSent
	}
	st.headerMD = metadata.Join(st.headerMD, md)
	return st.over()
}

// SetTrailer implements grpc.ServerStream.
func (st *stream) SetTrailer(md metadata.MD) {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.trailerMD = metadata.Join(st.trailerMD, md)
}

// transportStream implements grpc.ServerTransportStream, which functions such as grpc.SetTrailer find in a context.
type transportStream struct{ *stream }

func (t transportStream) Method() string { return t.method.info.FullMethod }

func (t transportStream) SetTrailer(md metadata.MD) error {
	t.stream.SetTrailer(md)
	return nil
}

// over returns why no more messages can be exchanged, or nil. c.mu is held.
func (st *stream) over() error {
	switch {
	case !st.closed && !st.finished:
		return nil
	case st.ctx == nil:
		return status.FromContextError(context.Canceled).Err()
	}
	return status.FromContextError(cmp.Or(st.ctx.Err(), context.DeadlineExceeded)).Err() // see interrupt
}

// fail ends the call with err, whatever the handler does with it.
func (st *stream) fail(err error) error {
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	st.finish(err)
	st.c.writable.Signal()
	return err
}

// SendMsg implements grpc.ServerStream.
func (st *stream) SendMsg(m any) error {
	message, err := st.encode(m)
	if err != nil {
		return st.fail(err)
	}
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	for st.queued >= streamQueueBytes && !st.finished {
		st.changed.Wait()
	}
	if err := st.over(); err != nil {
		message.Free()
		return err
	}
	st.send(message)
	st.c.writable.Signal()
	return nil
}

func (st *stream) encode(m any) (mem.BufferSlice, error) {
	message, err := st.c.cfg.Codec.Marshal(m)
	if err == nil && st.header.compressor != nil {
		message, err = st.compress(message)
	}
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
	}
	if size := message.Len(); size > math.MaxInt32 {
		message.Free()
		return nil, status.Errorf(codes.ResourceExhausted, "trying to send message larger than max (%d vs. %d)", size, math.MaxInt32)
	}
	return message, nil
}

func (st *stream) compress(message mem.BufferSlice) (mem.BufferSlice, error) {
	defer message.Free()
	var out bytes.Buffer
	w, err := st.header.compressor.Compress(&out)
	if err != nil {
		return nil, err
	}
	for _, b := range message {
		if _, err := w.Write(b.ReadOnlyData()); err != nil {
			return nil, err
		}
	}
	err = w.Close()
	return mem.BufferSlice{mem.SliceBuffer(out.Bytes())}, err
}

// RecvMsg implements grpc.ServerStream.
func (st *stream) RecvMsg(m any) error {
	framed, err := st.next()
	if err == nil {
		err = st.decode(framed, m)
	}
	if err == io.EOF {
		return err
	} else if err != nil {
		return st.fail(err)
	}
	if st.method.info.IsClientStream && cap(framed) <= reusedBytes {
		st.c.mu.Lock()
		defer st.c.mu.Unlock()
		if len(st.in) == 0 {
			st.in = framed[:0]
		}
	}
	return nil
}

// recvOnly receives the request of a unary call.
func (st *stream) recvOnly(m any) error {
	err := st.RecvMsg(m)
	if err == io.EOF {
		return status.Error(codes.Internal, "cardinality violation: received no request message")
	}
	return err
}

// next waits for a message, and returns it with its prefix.
func (st *stream) next() ([]byte, error) {
	c := st.c
	c.mu.Lock()
	defer c.mu.Unlock()
	for {
		if err := st.over(); err != nil {
			return nil, err
		}
		size := declaredSize(st.in)
		if size > int64(st.method.maxBytes) {
			return nil, status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", size, st.method.maxBytes)
		}
		end := prefixBytes + int(size)
		switch {
		case len(st.in) >= end:
			framed := st.in[:end]
			st.in, c.received = st.in[end:], c.received-end
			if len(st.in) == 0 {
				st.in = nil // an idle stream must not keep a large buffer
			}
			st.grant(0)
			return framed, nil
		case st.ended && len(st.in) == 0:
			return nil, io.EOF
		case st.ended:
			return nil, status.Error(codes.Internal, io.ErrUnexpectedEOF.Error())
		}
		st.grant(end)
		st.changed.Wait()
	}
}

// declaredSize returns the size of the first message, or 0 if its prefix is incomplete.
func declaredSize(in []byte) int64 {
	if len(in) < prefixBytes {
		return 0
	}
	return int64(binary.BigEndian.Uint32(in[1:]))
}

// grant lets the client fill the stream's buffer up to the window, or up to the size that the handler needs. Small updates wait unless it needs them.
func (st *stream) grant(needed int) {
	c, promised := st.c, len(st.in)+st.credit
	more := min(max(c.cfg.WindowBytes, needed), math.MaxInt32) - promised
	if !st.ended && more > 0 && (more >= c.cfg.WindowBytes/4 || promised < needed) {
		st.credit += more
		_ = c.framer.WriteWindowUpdate(st.id, uint32(more))
		c.writable.Signal()
	}
}

func (st *stream) decode(framed []byte, m any) (err error) {
	message := framed[prefixBytes:]
	if framed[0] != 0 {
		if message, err = st.decompress(framed[0], message); err != nil {
			return err
		}
	}
	if err := st.c.cfg.Codec.Unmarshal(mem.BufferSlice{mem.SliceBuffer(message)}, m); err != nil {
		return status.Errorf(codes.Internal, "grpc: error unmarshalling request: %v", err)
	}
	return nil
}

func (st *stream) decompress(flag byte, message []byte) ([]byte, error) {
	if flag != 1 || st.header.compressor == nil {
		return nil, status.Errorf(codes.Internal, "grpc: unexpected compression flag %d", flag)
	}
	limit := st.method.maxBytes
	r, err := st.header.compressor.Decompress(bytes.NewReader(message))
	if err == nil {
		message, err = io.ReadAll(io.LimitReader(r, int64(limit)+1))
		if closer, ok := r.(io.Closer); ok {
			err = errors.Join(err, closer.Close())
		}
	}
	switch {
	case err != nil:
		return nil, status.Errorf(codes.Internal, "grpc: failed to decompress the message: %v", err)
	case len(message) > limit:
		return nil, status.Errorf(codes.ResourceExhausted, "grpc: received message after decompression larger than max %d", limit)
	}
	return message, nil
}
