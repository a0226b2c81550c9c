package server

import (
	"sync/atomic"

	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/proto" // registers the codec that this one wraps
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/nodepb"
)

// codec is gRPC's protobuf codec, but passes an encodedMessage through. An event or a route is encoded once, and all
// watchers are sent the same bytes.
type codec struct {
	encoding.CodecV2
	clients *traffic
}

// encodedMessage is a message in wire format, such as etcdapi.EncodedResponse. Its buffers belong to no pool.
type encodedMessage interface {
	Buffers() mem.BufferSlice
	Len() int
}

// traffic counts the bytes of messages with clients, before compression.
type traffic struct{ received, sent atomic.Uint64 }

func newCodec(clients *traffic) codec { return codec{encoding.GetCodecV2("proto"), clients} }

// isTransportMessage reports whether a message belongs to the transport between nodes, which uses the same gRPC server
// as clients, or only carries a batch, whose requests are counted one by one.
func isTransportMessage(v any) bool {
	switch v.(type) {
	case *nodepb.Frame, *nodepb.FramesDone, *nodepb.StreamMessage, *batchpb.CallsRequest:
		return true
	}
	return false
}

// Unmarshal implements encoding.CodecV2.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	if !isTransportMessage(v) {
		c.clients.received.Add(uint64(data.Len()))
	}
	return c.CodecV2.Unmarshal(data, v)
}

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if t, ok := v.(*trackedMessage); ok {
		return c.marshalTracked(t)
	}
	if r, ok := v.(encodedMessage); ok {
		c.clients.sent.Add(uint64(r.Len()))
		return r.Buffers(), nil
	}
	out, err := c.CodecV2.Marshal(v)
	if !isTransportMessage(v) {
		c.clients.sent.Add(uint64(out.Len()))
	}
	return out, err
}

// marshalTracked encodes a message that counts against the backlog. It avoids gRPC's pool, whose buffers can be many
// times larger than the message that is counted.
func (c codec) marshalTracked(t *trackedMessage) (out mem.BufferSlice, err error) {
	if e, ok := t.message.(encodedMessage); ok {
		out = e.Buffers()
	} else {
		var raw []byte
		raw, err = proto.Marshal(t.message.(proto.Message))
		out = mem.BufferSlice{mem.SliceBuffer(raw)}
	}
	t.message = nil // the chunks keep t alive, and must not retain the message too
	c.clients.sent.Add(uint64(out.Len()))
	return t.split(out), err
}
