package service

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/transport"
)

func TestToStatus(t *testing.T) {
	for _, c := range []struct {
		name string
		err  error
		code codes.Code
		text string
	}{
		{"no error", nil, codes.OK, ""},
		{"no leader", &base.NotLeader{Range: 4}, codes.Unavailable, "etcdserver: no leader"},
		{"leader changed", &base.NotLeader{Range: 4, HintNode: 2}, codes.Unavailable, "etcdserver: leader changed"},
		{"range moved", &base.RangeMoved{Range: 4}, codes.Unavailable, "etcdserver: unhealthy cluster"},
		{"no route", &route.NoRange{Keyspace: 1}, codes.Unavailable, "etcdserver: unhealthy cluster"},
		{"keyspace dropped", &base.KeyspaceDropped{Keyspace: 100}, codes.NotFound,
			"the keyspace was dropped: list keyspaces with cairn keyspace ls"},
		{"stale generation", &base.StaleGeneration{Range: 4}, codes.Aborted,
			"r4: the descriptor has changed, and is now at generation 0"},
		{"ambiguous", &base.Ambiguous{Cause: errors.New("x")}, codes.Unavailable, "etcdserver: request timed out"},
		{"ambiguous, deadline exceeded", &base.Ambiguous{Cause: context.DeadlineExceeded},
			codes.Unavailable, "etcdserver: request timed out"},
		{"ambiguous, no leader", &base.Ambiguous{Cause: &base.NotLeader{}},
			codes.Unavailable, "etcdserver: request timed out"},
		{"ambiguous, canceled", &base.Ambiguous{Cause: context.Canceled},
			codes.Canceled, "etcdserver: request canceled"},
		{"throttled", &base.Throttled{What: "x", RetryAfter: time.Second},
			codes.ResourceExhausted, "etcdserver: too many requests"},
		{"corruption", &base.Corruption{Where: "x", Cause: errors.New("y")},
			codes.DataLoss, "etcdserver: corrupt cluster"},
		{"stopped", base.ErrStopped, codes.Unavailable, "etcdserver: server stopped"},
		{"store closed", fmt.Errorf("r4: read: %w", engine.ErrClosed), codes.Unavailable, "etcdserver: server stopped"},
		{"store closed after corruption", errors.Join(engine.ErrClosed, &base.Corruption{}),
			codes.Unavailable, "etcdserver: server stopped"},
		{"transport closed", transport.ErrClosed, codes.Unavailable, "etcdserver: server stopped"},
		{"unreachable", transport.ErrUnreachable, codes.Unavailable, "etcdserver: no leader"},
		{"server's timeout", ErrServerTimeout, codes.Unavailable, "etcdserver: request timed out"},
		{"client's timeout", context.DeadlineExceeded, codes.DeadlineExceeded, "etcdserver: context deadline exceeded"},
		{"canceled", context.Canceled, codes.Canceled, "etcdserver: request canceled"},
		{"fenced", &base.Fenced{Reason: "n3 was given up"}, codes.Unavailable, "n3 was given up"},
		{"illegal transition",
			&liveness.IllegalTransition{Node: 3, State: metapb.NodeState_NODE_STATE_LEFT, Event: liveness.Cordon},
			codes.FailedPrecondition,
			"n3 cannot be cordoned: it has left; its record is final"},
		{"refused to join", &membership.Refused{Reason: "go away"}, codes.FailedPrecondition, "go away"},
		{"operator, malformed",
			&base.Refused{For: base.RefusedMalformed, Reason: "no node is named", Instead: "name one"},
			codes.InvalidArgument, "no node is named: name one"},
		{"operator, unknown", &base.Refused{For: base.RefusedUnknown, Reason: "there is no node n9"},
			codes.NotFound, "there is no node n9"},
		{"operator, wrong state", &base.Refused{For: base.RefusedState, Reason: "n3 lives", Instead: "stop it"},
			codes.FailedPrecondition, "n3 lives: stop it"},
		{"operator, changed", &base.Refused{For: base.RefusedChanged, Reason: "it was changed", Instead: "look again"},
			codes.Aborted, "it was changed: look again"},
		{"not a member", membership.ErrNotInitialised, codes.Unavailable,
			"this node is not part of a cluster yet: run cairn init, or start it with --join"},
		{"compacted", rpctypes.ErrGRPCCompacted, codes.OutOfRange,
			"etcdserver: mvcc: required revision has been compacted"},
		{"compacted, typed", rpctypes.ErrCompacted, codes.OutOfRange,
			"etcdserver: mvcc: required revision has been compacted"},
		{"from another node",
			status.Error(codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
			codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision"},
		{"any other", errors.New("x"), codes.Unknown, "x"},
	} {
		for _, err := range []error{c.err, wrap(c.err)} {
			got := status.Convert(ToStatus(err))
			if got.Code() != c.code || (err == c.err && got.Message() != c.text) {
				t.Errorf("%s: ToStatus(%v) = %v %q, want %v %q", c.name, err, got.Code(), got.Message(), c.code, c.text)
			}
		}
	}
}

func wrap(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("wrapped: %w", err)
}

// TestOnlyRefusedIsPermanent: node/membership gives up joining after these codes, and retries after all others.
func TestOnlyRefusedIsPermanent(t *testing.T) {
	if got := status.Code(ToStatus(&membership.Refused{})); got != codes.FailedPrecondition {
		t.Errorf("Refused: got %v, want FailedPrecondition", got)
	}
	for _, err := range []error{
		membership.ErrNotInitialised, &membership.Joining{}, base.ErrStopped,
		&base.NotLeader{}, &base.Ambiguous{Cause: errors.New("x")},
		&base.Throttled{}, context.DeadlineExceeded, &base.RangeMoved{},
	} {
		switch got := status.Code(ToStatus(err)); got {
		case codes.FailedPrecondition, codes.InvalidArgument, codes.PermissionDenied,
			codes.Unimplemented, codes.DataLoss:
			t.Errorf("%T: got %v, want a code after which a node retries", err, got)
		}
	}
}
