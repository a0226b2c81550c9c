package client

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// nodeFailure returns the error of a request for which a node reports f.
func nodeFailure(code codes.Code, text string, f *clusterpb.Failure) error {
	s, err := status.New(code, text).WithDetails(f)
	if err != nil {
		panic(err)
	}
	return s.Err()
}

func TestOutcomeDecidesRetries(t *testing.T) {
	const (
		again     = "retry"
		ambiguous = "ambiguous"
		final     = "final"
	)
	unavailable := status.Error(codes.Unavailable, "error reading from server: EOF")
	kind := func(k clusterpb.FailureKind) error {
		return nodeFailure(codes.Unavailable, "etcdserver: leader changed", &clusterpb.Failure{Kind: k})
	}
	for _, c := range []struct {
		name        string
		err         error
		sent        bool
		write, read string
	}{
		{"connection broke before sending", unavailable, false, again, again},
		{"connection broke after sending", unavailable, true, ambiguous, again},
		{"timed out before sending", status.Error(codes.DeadlineExceeded, ""), false, again, again},
		{"timed out after sending", status.Error(codes.DeadlineExceeded, ""), true, ambiguous, again},
		{"cancelled after sending", status.Error(codes.Canceled, ""), true, ambiguous, again},
		{"response too large", status.Error(codes.ResourceExhausted, "larger than max"), true, ambiguous, final},
		{"gRPC internal error", status.Error(codes.Internal, "stream"), true, ambiguous, final},
		{"unknown code", status.Error(codes.Unknown, "x"), true, ambiguous, final},
		{"rejected by an old node", status.Error(codes.InvalidArgument, "x"), true, final, final},
		{"unknown method", status.Error(codes.Unimplemented, "x"), true, final, final},
		{"not done", kind(clusterpb.FailureKind_FAILURE_KIND_NOT_DONE), true, again, again},
		{"reported as ambiguous", kind(clusterpb.FailureKind_FAILURE_KIND_AMBIGUOUS), true, ambiguous, again},
		{"failure without a kind", kind(0), true, ambiguous, again},
		{"failure kind of a newer version", kind(99), true, ambiguous, again},
		{"throttled",
			nodeFailure(codes.ResourceExhausted, "x", &clusterpb.Failure{
				Kind: clusterpb.FailureKind_FAILURE_KIND_THROTTLED,
			}), true, again, again},
		{"refused", kind(clusterpb.FailureKind_FAILURE_KIND_REFUSED), true, final, final},
		{"several ranges", kind(clusterpb.FailureKind_FAILURE_KIND_SEVERAL_RANGES), true, final, final},
		{"no keyspace", kind(clusterpb.FailureKind_FAILURE_KIND_NO_KEYSPACE), true, final, final},
		{"corrupt", nodeFailure(codes.DataLoss, "x", &clusterpb.Failure{}), true, ambiguous, final},
	} {
		for e, want := range map[effect]string{writes: c.write, reads: c.read} {
			err := outcome(c.err, c.sent, e)
			_, next := route.Retry{}.After(retryReason(err))
			got := again
			switch {
			case errors.As(err, new(*Ambiguous)):
				got = ambiguous
			case next.GiveUp:
				got = final
			}
			if got != want || got == ambiguous && !next.GiveUp {
				t.Errorf("%s, effect %d: got %s (%v), want %s", c.name, e, got, err, want)
			}
		}
	}
}

func TestOutcomeKeepsDetails(t *testing.T) {
	err := outcome(nodeFailure(codes.ResourceExhausted, "x", &clusterpb.Failure{
		Kind:             clusterpb.FailureKind_FAILURE_KIND_THROTTLED,
		RetryAfterMicros: 1500,
	}), true, writes)
	var throttled *Throttled
	if !errors.As(err, &throttled) || throttled.RetryAfter != 1500*time.Microsecond {
		t.Errorf("throttled: got %v, want RetryAfter 1.5ms", err)
	}
	ds := []*metapb.RangeDescriptor{{RangeId: 7, End: []byte("k")}, {RangeId: 8, Start: []byte("k")}}
	err = outcome(nodeFailure(codes.FailedPrecondition, "x", &clusterpb.Failure{
		Kind:   clusterpb.FailureKind_FAILURE_KIND_SEVERAL_RANGES,
		Ranges: ds,
	}), true, writes)
	var several *base.SeveralRanges
	if !errors.As(err, &several) || len(several.Descriptors) != 2 || several.Descriptors[1].RangeId != 8 {
		t.Errorf("several ranges: got %v, want both descriptors", err)
	}
	refusal := &clusterpb.Failure{Kind: clusterpb.FailureKind_FAILURE_KIND_REFUSED}
	for want, err := range map[error]error{
		ErrCompacted:             nodeFailure(codes.OutOfRange, rpctypes.ErrCompacted.Error(), refusal),
		ErrFutureRevision:        nodeFailure(codes.OutOfRange, rpctypes.ErrFutureRev.Error(), refusal),
		context.DeadlineExceeded: status.Error(codes.DeadlineExceeded, "x"),
		context.Canceled:         status.Error(codes.Canceled, "x"),
	} {
		if got := outcome(err, true, writes); !errors.Is(got, want) {
			t.Errorf("outcome of %v: got %v, want %v", err, got, want)
		}
	}
}
