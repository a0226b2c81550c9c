package transport

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// roundTrip encodes and decodes an error, as on a stream and in a unary call.
func roundTrip(t *testing.T, err error) error {
	t.Helper()
	raw, mErr := proto.Marshal(EncodeError(err))
	e := &kvpb.Error{}
	if mErr = errors.Join(mErr, proto.Unmarshal(raw, e)); mErr != nil {
		t.Fatal(mErr)
	}
	streamed, called := DecodeError(e), fromStatus(toStatus(err))
	if fmt.Sprintf("%T %v", streamed, streamed) != fmt.Sprintf("%T %v", called, called) {
		t.Errorf("%v: got %v on a stream and %v in a call, want equal errors", err, streamed, called)
	}
	return streamed
}

func TestErrorsKeepTheirTypes(t *testing.T) {
	d := &metapb.RangeDescriptor{RangeId: 3, Generation: 2}
	for _, x := range []struct{ err, want error }{
		{&base.NotLeader{Range: 4, HintNode: 2, HintReplica: 7}, nil},
		{&base.NotLeader{Range: 4}, nil},
		{&base.Throttled{What: "proposals", RetryAfter: 1500 * time.Microsecond}, nil},
		{fmt.Errorf("wrapped: %w", &base.NotLeader{Range: 4, HintNode: 2}), &base.NotLeader{Range: 4, HintNode: 2}},
		{base.ErrStopped, &base.NotLeader{}},
		{&base.StaleGeneration{Range: 4}, nil},
		{&base.RangeMoved{Range: 4}, nil},
	} {
		want := x.want
		if want == nil {
			want = x.err
		}
		if got := roundTrip(t, x.err); !reflect.DeepEqual(got, want) {
			t.Errorf("%#v: got %#v, want %#v", x.err, got, want)
		}
	}
	var moved *base.RangeMoved
	if err := roundTrip(t, &base.RangeMoved{
		Range:       4,
		Descriptors: []*metapb.RangeDescriptor{d, d},
	}); !errors.As(err, &moved) ||
		len(moved.Descriptors) != 2 || !proto.Equal(moved.Descriptors[1], d) || moved.Range != 4 {
		t.Errorf("got %v, want RangeMoved of r4 with 2 descriptors", err)
	}
	var stale *base.StaleGeneration
	if err := roundTrip(t, &base.StaleGeneration{Range: 4, Current: d}); !errors.As(err, &stale) ||
		!proto.Equal(stale.Current, d) {
		t.Errorf("got %v, want StaleGeneration with the current descriptor", err)
	}
	// An ambiguous error must not turn into its cause, which may be a definite failure.
	for _, cause := range []error{
		errors.New("x"), base.ErrStopped, &base.NotLeader{Range: 4}, context.DeadlineExceeded,
	} {
		err := roundTrip(t, &base.Ambiguous{Cause: cause})
		if !errors.As(err, new(*base.Ambiguous)) || errors.As(err, new(*base.NotLeader)) {
			t.Errorf("Ambiguous with cause %v: got %v", cause, err)
		}
	}
}

func TestFinalErrorsKeepTheirStatus(t *testing.T) {
	for _, err := range []error{
		rpctypes.ErrGRPCCompacted, rpctypes.ErrGRPCFutureRev, rpctypes.ErrGRPCEmptyKey,
		rpctypes.ErrGRPCKeyNotFound, rpctypes.ErrGRPCValueProvided,
		rpctypes.ErrGRPCDuplicateKey, rpctypes.ErrGRPCTooManyOps, rpctypes.ErrGRPCLeaseNotFound,
		rpctypes.ErrGRPCRequestTooLarge, rpctypes.ErrGRPCNoSpace,
		status.Error(codes.InvalidArgument, "why"),
	} {
		got := roundTrip(t, err)
		if status.Code(got) != status.Code(err) || status.Convert(got).Message() != status.Convert(err).Message() {
			t.Errorf("got %v, want %v", got, err)
		}
	}
	for _, x := range []struct {
		err  error
		code codes.Code
	}{
		{&base.Corruption{Where: "here", Cause: errors.New("x")}, codes.DataLoss},
		{fmt.Errorf("wrapped: %w", context.DeadlineExceeded), codes.DeadlineExceeded},
		{errors.New("plain"), codes.Unknown},
	} {
		if got := roundTrip(t, x.err); status.Code(got) != x.code {
			t.Errorf("%v: got %v, want code %v", x.err, got, x.code)
		}
	}
}

// An error that cannot be decoded must not become a success or a definite failure.
func TestUnknownErrorsAreAmbiguous(t *testing.T) {
	if err := DecodeError(&kvpb.Error{Code: 99, Message: "new"}); !errors.As(err, new(*base.Ambiguous)) {
		t.Errorf("unknown code: got %v, want Ambiguous", err)
	}
	if err := DecodeError(&kvpb.Error{}); !errors.As(err, new(*base.Ambiguous)) {
		t.Errorf("no code: got %v, want Ambiguous", err)
	}
	if err := DecodeError(&kvpb.Error{Code: kvpb.ErrorCode_ERROR_CODE_REFUSED}); err == nil {
		t.Error("refusal with gRPC code OK: got no error")
	}
}

func TestAmbiguousErrorKeepsOversizedResponseAsCause(t *testing.T) {
	sent := &base.Ambiguous{Cause: rpctypes.ErrGRPCRequestTooLarge}
	if got := roundTrip(t, sent); !errors.Is(got, sent.Cause) || !errors.As(got, new(*base.Ambiguous)) {
		t.Errorf("got %#v, want an ambiguous error that wraps %v", got, sent.Cause)
	}
	const want = "rpc error: code = InvalidArgument desc = etcdserver: request is too large"
	if got := EncodeError(sent).Message; got != want {
		t.Errorf("got the message %q, want %q, which earlier releases send and expect", got, want)
	}
}
