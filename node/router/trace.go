package router

import (
	"strings"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/tracing"
)

// startSpan starts the span of a request that another node has forwarded within a trace. endSpan must follow.
func (s *servedStream) startSpan(q *kvpb.Request) {
	name := "store." + strings.ToLower(strings.TrimPrefix(q.Kind.String(), "REQUEST_KIND_"))
	_, span := s.router.cfg.Tracer.Serve(s.ctx, name, q.Traceparent, "" /* state */)
	span.SetRange(base.RangeID(q.RangeId))
	span.SetPeer(s.from)
	s.spans.Store(q, span)
}

func (s *servedStream) endSpan(q *kvpb.Request, err error) {
	if span, ok := s.spans.LoadAndDelete(q); ok {
		span.(tracing.Span).End(err)
	}
}
