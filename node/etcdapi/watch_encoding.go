package etcdapi

import (
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/cairndb/cairn/meta/watchhub"
)

// EncodedResponse is a watch response in wire format. Its buffers are shared and belong to no pool. fixed is the
// backing array of message for a typical response, and head is the part before the events. Both are inline, so that
// responsePlan.encode can allocate many responses at once.
type EncodedResponse struct {
	message mem.BufferSlice
	fixed   [2]mem.Buffer
	head    mem.SliceBuffer
}

// Buffers returns the message. The caller must not change it.
func (e *EncodedResponse) Buffers() mem.BufferSlice { return e.message }

// Len returns the size of the message, which package authz charges to the caller's rate limit.
func (e *EncodedResponse) Len() int { return e.message.Len() }

// The fields of etcdserverpb.WatchResponse and ResponseHeader.
const (
	responseHeader, responseWatch, responseCreated, responseCanceled    = 1, 2, 3, 4
	responseCompacted, responseReason, responseFragment, responseEvents = 5, 6, 7, 11
	headerCluster, headerMember, headerRevision, headerTerm             = 1, 2, 3, 4
	// sharedBytes is the size from which an event is sent without being copied.
	sharedBytes int = 4 << 10
	// responseBytes is the space reserved for a response without its events and its reason.
	responseBytes int    = 80
	wireTrue      uint64 = 1
)

// headerFields holds the header fields that all responses of a stream share.
type headerFields struct {
	cluster, member uint64
	term            func() uint64 // the current term
}

// appendHead appends a response without its events, which follow it.
func (h headerFields) appendHead(b []byte, o *watchhub.Out, term uint64) []byte {
	size := sizeNumber(h.cluster) + sizeNumber(h.member) + sizeNumber(uint64(o.Revision)) + sizeNumber(term)
	b = protowire.AppendVarint(protowire.AppendTag(b, responseHeader, protowire.BytesType), uint64(size))
	b = appendNumber(b, headerCluster, h.cluster)
	b = appendNumber(b, headerMember, h.member)
	b = appendNumber(b, headerRevision, uint64(o.Revision))
	b = appendNumber(b, headerTerm, term)
	b = appendNumber(b, responseWatch, uint64(o.Watch))
	if o.Kind == watchhub.Created || o.Kind == watchhub.Canceled && o.Watch == noWatch {
		b = appendNumber(b, responseCreated, wireTrue)
	}
	if o.Kind == watchhub.Canceled {
		b = appendNumber(b, responseCanceled, wireTrue)
	}
	b = appendNumber(b, responseCompacted, uint64(o.Compacted))
	if o.Reason != "" {
		b = protowire.AppendString(protowire.AppendTag(b, responseReason, protowire.BytesType), o.Reason)
	}
	if o.Fragment {
		b = appendNumber(b, responseFragment, wireTrue)
	}
	return b
}

// sizeNumber returns the encoded size of a varint field with a number below 16.
func sizeNumber(v uint64) int {
	if v == 0 {
		return 0
	}
	return 1 + protowire.SizeVarint(v)
}

func appendNumber(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// wireOf returns the encoded event, with the previous value if the watch wants it.
func wireOf(e *watchhub.Event, prev bool) []byte {
	if prev && e.WithPrev != nil {
		return e.WithPrev
	}
	return e.Wire
}

// section holds the encoded events of a response, and may be shared by many responses. Small events are copied into one
// buffer, which is cheaper than sending each separately; large ones are sent without a copy.
type section []mem.Buffer

func newSection(runs []eventRun) section {
	small := 0
	for _, r := range runs {
		for _, e := range r.events {
			n := len(wireOf(e, r.prev))
			small += 1 + protowire.SizeVarint(uint64(n))
			if n < sharedBytes {
				small += n
			}
		}
	}
	var s section
	b := make([]byte, 0, small)
	from := 0
	cut := func() {
		if len(b) > from {
			s = append(s, mem.SliceBuffer(b[from:len(b):len(b)]))
			from = len(b)
		}
	}
	for _, r := range runs {
		for _, e := range r.events {
			wire := wireOf(e, r.prev)
			b = protowire.AppendVarint(protowire.AppendTag(b, responseEvents, protowire.BytesType), uint64(len(wire)))
			if len(wire) < sharedBytes {
				b = append(b, wire...)
				continue
			}
			cut()
			s = append(s, mem.SliceBuffer(wire))
		}
	}
	cut()
	return s
}

// noWatch is the watch id in progress responses for all watches, and in responses to rejected watches.
const noWatch = -1

// eventRun holds the events of one watchhub.Out.
type eventRun struct {
	events []*watchhub.Event
	prev   bool // the watch wants previous values
}

// sameRuns reports whether a and b consist of identical slices.
func sameRuns(a, b []eventRun) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if a[i].prev != b[i].prev || len(a[i].events) != len(b[i].events) ||
			len(a[i].events) > 0 && &a[i].events[0] != &b[i].events[0] {
			return false
		}
	}
	return true
}
