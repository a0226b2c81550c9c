package apply

import (
	"bytes"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/kvpb"
)

// Span lists of a lease or attachment are sorted and have neither empty nor adjacent spans. An empty End means the end
// of the keyspace.

// noSpanLimit lets addSpan return any number of spans.
const noSpanLimit = 0

// addSpan returns the union of spans and add, without modifying either. If the result has more than limit spans, it
// joins two neighbors, including the gap between them.
func addSpan(spans []*kvpb.LeaseSpan, add *kvpb.LeaseSpan, limit int) []*kvpb.LeaseSpan {
	add = &kvpb.LeaseSpan{Start: add.Start, End: add.End}
	out := make([]*kvpb.LeaseSpan, 0, len(spans)+1)
	at := 0 // insertion index of add
	for _, s := range spans {
		switch {
		case len(s.End) > 0 && bytes.Compare(s.End, add.Start) < 0:
			out = append(out, s)
			at++
		case len(add.End) > 0 && bytes.Compare(add.End, s.Start) < 0:
			out = append(out, s)
		default:
			join(add, s)
		}
	}
	out = slices.Insert(out, at, add)
	if limit > 0 && len(out) > limit {
		i := min(at, len(out)-2)
		both := &kvpb.LeaseSpan{Start: out[i].Start, End: out[i+1].End}
		out = slices.Replace(out, i, i+2, both)
	}
	return out
}

// join extends a by b, which must overlap or touch it.
func join(a, b *kvpb.LeaseSpan) {
	if bytes.Compare(b.Start, a.Start) < 0 {
		a.Start = b.Start
	}
	if len(b.End) == 0 || len(a.End) > 0 && bytes.Compare(a.End, b.End) < 0 {
		a.End = b.End
	}
}

// clipSpan returns the intersection of a span with [start, end), or nil if it is empty.
func clipSpan(s *kvpb.LeaseSpan, start, end []byte) *kvpb.LeaseSpan {
	if s == nil {
		return nil
	}
	out := &kvpb.LeaseSpan{Start: s.Start, End: s.End}
	if bytes.Compare(out.Start, start) < 0 {
		out.Start = start
	}
	if len(end) > 0 && (len(out.End) == 0 || bytes.Compare(end, out.End) < 0) {
		out.End = end
	}
	if len(out.End) > 0 && bytes.Compare(out.Start, out.End) >= 0 {
		return nil
	}
	return out
}

// clipSpans returns the intersection of spans with [start, end).
func clipSpans(spans []*kvpb.LeaseSpan, start, end []byte) (out []*kvpb.LeaseSpan) {
	for _, s := range spans {
		s = clipSpan(s, start, end)
		if s != nil {
			out = append(out, s)
		}
	}
	return out
}

func sameSpans(a, b []*kvpb.LeaseSpan) bool {
	return slices.EqualFunc(a, b, func(x, y *kvpb.LeaseSpan) bool { return proto.Equal(x, y) })
}
