package authz

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// audit records who did what, from where, and with which outcome: in the log with the message "audit", and as events.
type audit struct {
	log    *slog.Logger
	events atomic.Pointer[func(*clusterpb.Event)] // nil before the node has joined a cluster

	mu              sync.Mutex
	calls, refusals tokenBucket           // rate limits for the records of calls and of refusals
	recorded        map[refusal]time.Time // when each refusal was last recorded
	origins         map[origin]*refusedOrigin
}

// origin is a caller at a host.
type origin struct {
	caller string
	host   netip.Addr
}

// refusedOrigin limits the rate at which the refusals of one origin are recorded.
type refusedOrigin struct {
	records tokenBucket
	omitted int // refusals since the last one that was recorded
}

// refusal identifies a refused request. Refusals with equal fields count as repetitions.
type refusal struct {
	origin
	method, request, reason string
}

// auditedFields lists the fields of requests that a record shows. These fields only identify what a request acts on;
// all others may hold values or secrets.
var auditedFields = []protoreflect.Name{
	"name", "user", "role", "keyspace", "create_request", "key", "range_end", "perm", "permType",
	"revision", "ID", "targetID", "action", "alarm", "change", "dry_run", "force",
	"node_id", "node_ids", "to_node", "range_id", "op_id", "operation", "kind",
	"nodes", "shard", "group", "hold_micros", "node", "address",
	"rollout", "document", "to", "binary", "scope", "id", "serial", "now", "uses", "ttl_micros",
	"limits", "requests_per_second", "bytes_per_second", "streams", "watches",
}

func newAudit(log *slog.Logger) *audit {
	return &audit{log: log, recorded: make(map[refusal]time.Time), origins: make(map[origin]*refusedOrigin)}
}

// recordCall records a call that has ended.
func (a *audit) recordCall(p *Pass, err error) {
	switch {
	case p.needs == Keys:
		if p.login != nil || p.Caller.Kind == caller.User {
			// Calls on keys are too frequent for events, and for the default log level.
			a.writeLog(p, p.Request, slog.LevelDebug, status.Code(err).String())
		}
	case isAudited(p):
		outcome := status.Code(err).String() // not the message, which may quote the request
		a.writeLog(p, p.Request, slog.LevelInfo, outcome)
		a.mu.Lock()
		withinLimit := a.calls.tryTake(auditBurst, auditInterval)
		a.mu.Unlock()
		if withinLimit {
			a.recordEvent(p, p.Request, clusterpb.Kind_KIND_CALLED, outcome)
		}
	}
}

// isAudited reports whether a call changes the cluster or its users, or takes data out of it. On a plain connection,
// where most callers have no name, only changes of users and roles are audited.
func isAudited(p *Pass) bool {
	service, method := path.Split(p.Method.Name)
	if p.Caller.Kind == caller.Insecure && p.login == nil && !strings.HasSuffix(service, ".Auth/") &&
		!strings.HasSuffix(service, ".Users/") {
		return false
	}
	if p.Method.Name == clusterpb.Cluster_Join_FullMethodName {
		return true
	}
	if own, ok := p.Request.(*clusterpb.OwnRequest); ok {
		return own.Cursor == 0 // the other requests of a session only renew it, many times per second
	}
	return p.needs&^(Root|Operator|Admin) == 0 && !strings.Contains(method, "List") && !strings.Contains(method, "Get")
}

// recordRefusal records that a request was refused, unless the refusal repeats a recent one or exceeds the rate limit.
// The next record for the same origin states how many refusals were omitted.
func (a *audit) recordRefusal(p *Pass, req any, err error) {
	reason := refusalReason(err)
	omitted, ok := a.admit(refusal{
		origin{p.callerName(), caller.Network(p.Caller.Address)},
		p.Method.Name,
		describe(req),
		reason,
	})
	if !ok {
		return
	}
	reason += p.advice(err)
	if omitted > 0 {
		reason += fmt.Sprintf(" (earlier refusals not recorded: %d)", omitted)
	}
	a.writeLog(p, req, slog.LevelWarn, reason)
	a.recordEvent(p, req, clusterpb.Kind_KIND_DENIED, reason)
}

// refusalReason returns the reason for the record. It omits the time to wait, which would make all refusals differ.
func refusalReason(err error) string {
	var (
		denied    *deniedError
		throttled *base.Throttled
	)
	switch {
	case errors.As(err, &denied):
		return denied.reason
	case errors.As(err, &throttled):
		return throttled.What
	case errors.Is(err, rpctypes.ErrGRPCPermissionDenied):
		return "permission denied"
	case errors.Is(err, rpctypes.ErrGRPCUserEmpty):
		return "user name is empty"
	case errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken):
		return "invalid auth token"
	case errors.Is(err, rpctypes.ErrGRPCAuthFailed):
		return "authentication failed, invalid user ID or password"
	}
	return status.Convert(err).Message()
}

// admit counts a refusal against the limits. It reports whether the refusal should be recorded, and how many refusals
// of the same origin were omitted before it.
func (a *audit) admit(r refusal) (omitted int, ok bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.recorded) >= rememberedRefusals {
		clear(a.recorded)
	}
	from := a.origins[r.origin]
	if from == nil {
		if len(a.origins) >= rememberedRefusals {
			clear(a.origins)
		}
		from = &refusedOrigin{}
		a.origins[r.origin] = from
	}
	if time.Since(a.recorded[r]) < repeatInterval || !from.records.tryTake(callerBurst, callerInterval) ||
		!a.refusals.tryTake(auditBurst, auditInterval) {
		from.omitted++
		return 0, false
	}
	a.recorded[r], omitted, from.omitted = time.Now(), from.omitted, 0
	return omitted, true
}

// tryTake takes a token if one is available, and reports whether it did. The bucket holds burst tokens, and gains one
// per interval.
func (a *tokenBucket) tryTake(burst int, interval time.Duration) bool {
	now := time.Now()
	if a.delay(now, time.Duration(burst)*interval) > 0 {
		return false
	}
	a.take(now, interval)
	return true
}

// writeLog writes an audit record to the node's log.
func (a *audit) writeLog(p *Pass, req any, level slog.Level, outcome string) {
	if ctx := context.Background(); a.log.Enabled(ctx, level) {
		a.log.Log(ctx, level, "audit", "caller", p.callerName(), "address", p.Caller.Address,
			"method", p.Method.Name, "keyspace", p.keyspaceName,
			"request", describe(req), "outcome", outcome)
	}
}

// recordEvent adds an audit record to the node's events, once the node has joined a cluster.
func (a *audit) recordEvent(p *Pass, req any, kind clusterpb.Kind, outcome string) {
	if record := a.events.Load(); record != nil {
		name := p.Method.Name
		if service, method := path.Split(name); strings.Contains(service, ".") { // a gRPC method, not an HTTP route
			name = method
		}
		what := strings.TrimSpace(name + " " + describe(req))
		(*record)(&clusterpb.Event{
			Kind:          kind,
			Caller:        p.callerName(),
			CallerAddress: p.Caller.Address,
			Group:         p.keyspaceName,
			Message:       what + ": " + outcome,
		})
	}
}

// callerName returns the caller's name for the audit log.
func (p *Pass) callerName() string {
	if p.login != nil {
		return "user " + p.login.Name + " (password)"
	}
	return p.Caller.String()
}

// describe returns the auditedFields of a request, such as: user="alice" role="admin".
func describe(req any) string {
	msg, ok := req.(proto.Message)
	if !ok {
		return ""
	}
	m := msg.ProtoReflect()
	var parts []string
	for i := range m.Descriptor().Fields().Len() {
		f := m.Descriptor().Fields().Get(i)
		if !m.Has(f) || !slices.Contains(auditedFields, f.Name()) || f.IsMap() {
			continue
		}
		switch v := m.Get(f); {
		case f.IsList():
			for j := range min(v.List().Len(), maxAuditItems) {
				parts = append(parts, describeField(f, v.List().Get(j)))
			}
		default:
			parts = append(parts, describeField(f, v))
		}
	}
	return strings.Join(parts, " ")
}

func describeField(f protoreflect.FieldDescriptor, v protoreflect.Value) string {
	switch f.Kind() {
	case protoreflect.MessageKind:
		return fmt.Sprintf("%s={%s}", f.Name(), describe(v.Message().Interface()))
	case protoreflect.StringKind, protoreflect.BytesKind:
		return fmt.Sprintf("%s=%.*q", f.Name(), maxAuditValue, v.Interface())
	case protoreflect.EnumKind:
		if e := f.Enum().Values().ByNumber(v.Enum()); e != nil {
			return fmt.Sprintf("%s=%s", f.Name(), e.Name())
		}
	}
	return fmt.Sprintf("%s=%v", f.Name(), v)
}
