// Package tracing records OpenTelemetry spans, and exports them by OTLP. Spans hold no keys, values or error texts.
//
// A nil Tracer and the zero Span do nothing, and work that is not traced allocates nothing. All functions are safe for
// concurrent use.
package tracing

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
)

// Headers of W3C Trace Context.
const (
	ParentHeader = "traceparent"
	StateHeader  = "tracestate"
)

const scope = "github.com/cairndb/cairn"

// Tracer starts the first span of a trace on this node.
type Tracer struct {
	provider *sdk.TracerProvider
	exporter sdk.SpanExporter
}

// Span is a running span.
type Span struct{ span trace.Span }

// Serve starts the span of a request. parent and state are the values of its ParentHeader and StateHeader; without a
// valid parent, a new trace starts.
func (t *Tracer) Serve(ctx context.Context, name, parent, state string) (context.Context, Span) {
	if t == nil {
		return ctx, Span{}
	}
	ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{ParentHeader: parent, StateHeader: state})
	ctx, span := t.provider.Tracer(scope).Start(ctx, name, trace.WithSpanKind(trace.SpanKindServer))
	if !span.IsRecording() {
		return ctx, Span{}
	}
	return ctx, Span{span}
}

// Start starts a child of the span in ctx, if there is one.
func Start(ctx context.Context, name string) (context.Context, Span) {
	parent := trace.SpanFromContext(ctx)
	if !parent.IsRecording() {
		return ctx, Span{}
	}
	ctx, span := parent.TracerProvider().Tracer(scope).Start(ctx, name)
	return ctx, Span{span}
}

// SetRange records the range that the span concerns.
func (s Span) SetRange(id base.RangeID) {
	if s.span != nil {
		s.Set("cairn.range", id.String())
	}
}

// SetPeer records the other node.
func (s Span) SetPeer(id base.NodeID) {
	if s.span != nil {
		s.Set("cairn.peer", id.String())
	}
}

// Set sets an attribute.
func (s Span) Set(key, value string) {
	if s.span != nil {
		s.span.SetAttributes(attribute.String(key, value))
	}
}

// Parent returns the ParentHeader for a request to another node, or "".
func (s Span) Parent() string {
	if s.span == nil {
		return ""
	}
	header := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(trace.ContextWithSpan(context.Background(), s.span), header)
	return header[ParentHeader]
}

// TraceID returns the id of the span's trace in hexadecimal, or "" if the trace is not exported.
func (s Span) TraceID() string {
	if s.span == nil || !s.span.SpanContext().IsSampled() {
		return ""
	}
	return s.span.SpanContext().TraceID().String()
}

// End ends the span. It records only the gRPC code or the type of err, because the error's text may quote a key.
func (s Span) End(err error) {
	if s.span == nil {
		return
	}
	if err != nil {
		kind := fmt.Sprintf("%T", err)
		if st, ok := status.FromError(err); ok {
			kind = st.Code().String()
		}
		s.span.SetStatus(codes.Error, kind)
	}
	s.span.End()
}
