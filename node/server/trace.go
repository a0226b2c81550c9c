package server

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/tracing"
)

// sample decides whether a unary call gets a span. Few clients send a trace header, so each second, one call of each
// method is traced even if it has no header. Health checks and calls between nodes are not sampled that way, because
// they run all the time, and their traces would outnumber the rest.
func (s *Server) sample(ctx context.Context, method string) bool {
	if s.cfg.Tracer == nil {
		return false
	}
	if firstHeader(ctx, tracing.ParentHeader) != "" {
		return true
	}
	methods, _ := s.methods() // Serve has checked the error
	now, last := time.Now().Unix(), &s.counts.methods[method].tracedAt
	return methods[method].Needs&(authz.Node|authz.Public) == 0 && last.Load() != now && last.Swap(now) != now
}

// answerTraced answers a call within a span, which becomes an exemplar of the method's latency.
func (s *Server) answerTraced(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	start := time.Now()
	ctx, span := s.cfg.Tracer.Serve(ctx, strings.TrimPrefix(info.FullMethod, "/"),
		firstHeader(ctx, tracing.ParentHeader), firstHeader(ctx, tracing.StateHeader))
	if parent := span.Parent(); parent != "" {
		// Propagate the trace to the handler's calls to other nodes.
		ctx = metadata.AppendToOutgoingContext(ctx, tracing.ParentHeader, parent)
	}
	resp, err := s.answer(ctx, req, info, handler)
	span.End(err)
	s.counts.methods[info.FullMethod].took.SetExemplar(histogram.Exemplar{
		At:      start,
		Took:    time.Since(start),
		TraceID: span.TraceID(),
	})
	return resp, err
}

func firstHeader(ctx context.Context, name string) string {
	if values := metadata.ValueFromIncomingContext(ctx, name); len(values) > 0 {
		return values[0]
	}
	return ""
}
