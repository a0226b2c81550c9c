package tracing

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
)

// Operation records a committed change of an operation. old is nil for a new operation. The span in ctx, if any, gets a
// link to the operation's trace.
//
// An operation outlives requests and leaders, so no process can keep its span open. Instead, each version of its record
// becomes a span when it is replaced, and the root span is emitted when the operation ends. The ids of the root span
// are a hash of the operation's id and creation time, so all nodes add to the same trace without storing anything.
func (t *Tracer) Operation(ctx context.Context, old, op *metapb.Operation) {
	if t == nil {
		return
	}
	tracer := t.provider.Tracer(scope)
	seed := sha256.Sum256(fmt.Append(nil, op.OpId, op.CreatedUnixMicros))
	inRoot, root := tracer.Start(context.WithValue(context.Background(), seedKey{}, seed[:]),
		"operation "+operation.Kind(op.Kind), withTimestamp(op.CreatedUnixMicros))
	trace.SpanFromContext(ctx).AddLink(trace.Link{SpanContext: root.SpanContext()})
	if old != nil {
		_, step := tracer.Start(inRoot, stepName(old), withTimestamp(old.ChangedUnixMicros), trace.WithAttributes(
			attribute.Int64("cairn.operation.left", int64(old.Left)),
			attribute.String("cairn.operation.waiting", old.Waiting),
			attribute.String("cairn.operation.stage", old.Rollout.GetStage())))
		step.End(withTimestamp(op.ChangedUnixMicros))
	}
	if operation.Active(op) {
		return // a span that does not end is not exported
	}
	root.SetAttributes(attribute.Int64("cairn.operation.id", int64(op.OpId)),
		attribute.String("cairn.operation.description", operation.Describe(op)),
		attribute.String("cairn.operation.state", operation.State(op.State)))
	if op.State == metapb.OperationState_OPERATION_STATE_FAILED {
		root.SetStatus(codes.Error, fmt.Sprint("see cairn op show ", op.OpId))
	}
	root.End(withTimestamp(op.ChangedUnixMicros))
}

func withTimestamp(unixMicros int64) trace.SpanEventOption {
	return trace.WithTimestamp(time.UnixMicro(unixMicros))
}

func stepName(op *metapb.Operation) string {
	switch {
	case op.State != metapb.OperationState_OPERATION_STATE_RUNNING:
		return operation.State(op.State)
	case op.Rollout.GetPhase() != metapb.RolloutPhase_ROLLOUT_PHASE_UNSPECIFIED:
		return strings.ToLower(strings.TrimPrefix(op.Rollout.Phase.String(), "ROLLOUT_PHASE_"))
	case op.Waiting != "":
		return "waiting"
	}
	return "running"
}

// seedKey is the context key of the bytes that become the ids of a root span.
type seedKey struct{}

// idGenerator implements sdk.IDGenerator. Without a seed, ids are random.
type idGenerator struct{}

func (g idGenerator) NewIDs(ctx context.Context) (id trace.TraceID, _ trace.SpanID) {
	if seed, ok := ctx.Value(seedKey{}).([]byte); ok {
		return trace.TraceID(seed), trace.SpanID(seed[len(id):])
	}
	binary.BigEndian.PutUint64(id[:8], rand.Uint64())
	binary.BigEndian.PutUint64(id[8:], rand.Uint64())
	return id, g.NewSpanID(ctx, id)
}

func (idGenerator) NewSpanID(context.Context, trace.TraceID) (id trace.SpanID) {
	binary.BigEndian.PutUint64(id[:], rand.Uint64())
	return id
}
