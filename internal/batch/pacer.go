package batch

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
)

// pacer limits the messages of a stream that gRPC has accepted but not yet written. gRPC accepts thousands of small
// messages, but the streams of a busy connection take turns, and each writes at most one message per turn. Without a
// limit, each call would get its own message, and every such message would wait for 16 KiB of each large transfer.
//
// A pacer implements mem.BufferPool, because gRPC reports a write only by returning the buffer to its pool.
type pacer struct {
	mem.BufferPool
	unwritten atomic.Int32
	wake      chan struct{} // capacity 1: a message was written
}

// pacedMessage is a message that Codec counts as unwritten.
type pacedMessage struct {
	proto.Message
	pacer *pacer
}

// Codec wraps the codec of a gRPC server that serves batches. It lets batches grow while their connection is busy.
type Codec struct{ encoding.CodecV2 }

// Name returns no name, so that a stream has the same content type as a unary call.
func (Codec) Name() string { return "" }

// Marshal implements encoding.CodecV2.
func (c Codec) Marshal(v any) (_ mem.BufferSlice, err error) {
	m, ok := v.(pacedMessage)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	data := m.pacer.Get(max(proto.Size(m.Message), pooledBytes))
	*data, err = (proto.MarshalOptions{UseCachedSize: true}).MarshalAppend((*data)[:0], m.Message)
	if err != nil {
		return nil, err
	}
	if !mem.IsBelowBufferPoolingThreshold(cap(*data)) { // a later version of gRPC may raise its threshold
		m.pacer.unwritten.Add(1)
	}
	return mem.BufferSlice{mem.NewBuffer(data, m.pacer)}, nil
}

func newPacer() *pacer {
	return &pacer{BufferPool: mem.DefaultBufferPool(), wake: make(chan struct{}, 1)}
}

// send sends a message, and waits until the next one may be formed or ctx ends. ctx must end with the stream, because
// gRPC does not return the buffers of a closed connection.
func (p *pacer) send(ctx context.Context, sendMsg func(any) error, message proto.Message) error {
	err := sendMsg(pacedMessage{message, p})
	for err == nil && int(p.unwritten.Load()) >= maxUnwrittenMessages {
		select {
		case <-p.wake:
		case <-ctx.Done():
			return nil // the next message gets the error of the stream
		}
	}
	return err
}

// Put implements mem.BufferPool.
func (p *pacer) Put(data *[]byte) {
	p.BufferPool.Put(data)
	p.unwritten.Add(-1)
	assert.Debug(p.unwritten.Load() >= 0, "gRPC returns a buffer that was not counted")
	signal(p.wake)
}
