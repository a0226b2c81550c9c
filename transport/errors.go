package transport

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// EncodeError converts an error for another node, where DecodeError restores it.
func EncodeError(err error) *kvpb.Error {
	e := &kvpb.Error{Message: err.Error()}
	var (
		notLeader *base.NotLeader
		moved     *base.RangeMoved
		stale     *base.StaleGeneration
		ambiguous *base.Ambiguous
		throttled *base.Throttled
		corrupt   *base.Corruption
	)
	switch {
	case errors.As(err, &ambiguous):
		e.Code = kvpb.ErrorCode_ERROR_CODE_AMBIGUOUS
		e.Message = ambiguous.Cause.Error()
	case errors.As(err, &notLeader):
		e.Code, e.RangeId = kvpb.ErrorCode_ERROR_CODE_NOT_LEADER, uint64(notLeader.Range)
		e.LeaderNode, e.LeaderReplica = uint64(notLeader.HintNode), uint64(notLeader.HintReplica)
	case errors.As(err, &moved):
		e.Code, e.RangeId = kvpb.ErrorCode_ERROR_CODE_RANGE_MOVED, uint64(moved.Range)
		e.Descriptors, e.Absent = moved.Descriptors, moved.Absent
	case errors.As(err, &stale):
		e.Code, e.RangeId = kvpb.ErrorCode_ERROR_CODE_STALE_GENERATION, uint64(stale.Range)
		if stale.Current != nil {
			e.Descriptors = append(e.Descriptors, stale.Current)
		}
	case errors.As(err, &throttled):
		e.Code, e.Message = kvpb.ErrorCode_ERROR_CODE_THROTTLED, throttled.What
		e.RetryAfterMicros, e.Lasting = uint64(throttled.RetryAfter.Microseconds()), throttled.Lasting
	case errors.Is(err, base.ErrStopped):
		// The request had no effect, and another replica may become leader.
		e.Code = kvpb.ErrorCode_ERROR_CODE_NOT_LEADER
	case errors.As(err, &corrupt):
		setRefusal(e, status.Convert(rpctypes.ErrGRPCCorrupt))
	case errors.Is(err, context.DeadlineExceeded):
		setRefusal(e, status.New(codes.DeadlineExceeded, err.Error()))
	default:
		setRefusal(e, status.Convert(err))
	}
	return e
}

// setRefusal encodes a final error, which the client receives with the same status.
func setRefusal(e *kvpb.Error, st *status.Status) {
	e.Code = kvpb.ErrorCode_ERROR_CODE_REFUSED
	e.GrpcCode, e.Message = uint32(st.Code()), st.Message()
}

// DecodeError returns the error that EncodeError converted.
func DecodeError(e *kvpb.Error) error {
	id := base.RangeID(e.RangeId)
	switch e.Code {
	case kvpb.ErrorCode_ERROR_CODE_NOT_LEADER:
		return &base.NotLeader{
			Range:       id,
			HintNode:    base.NodeID(e.LeaderNode),
			HintReplica: base.ReplicaID(e.LeaderReplica),
		}
	case kvpb.ErrorCode_ERROR_CODE_RANGE_MOVED:
		return &base.RangeMoved{Range: id, Descriptors: e.Descriptors, Absent: e.Absent}
	case kvpb.ErrorCode_ERROR_CODE_STALE_GENERATION:
		s := &base.StaleGeneration{Range: id}
		if len(e.Descriptors) > 0 {
			s.Current = e.Descriptors[0]
		}
		return s
	case kvpb.ErrorCode_ERROR_CODE_AMBIGUOUS:
		return &base.Ambiguous{Cause: ambiguousCause(e.Message)}
	case kvpb.ErrorCode_ERROR_CODE_THROTTLED:
		return &base.Throttled{
			What:       e.Message,
			RetryAfter: time.Duration(e.RetryAfterMicros) * time.Microsecond,
			Lasting:    e.Lasting,
		}
	case kvpb.ErrorCode_ERROR_CODE_REFUSED:
		if code := codes.Code(e.GrpcCode); code != codes.OK {
			return status.Error(code, e.Message)
		}
		return status.Error(codes.Unknown, e.Message) // an error must not decode to success
	}
	return &base.Ambiguous{Cause: errors.New("unknown error code of a newer version: " + e.Message)}
}

// ambiguousCause restores the cause of an ambiguous error, which the protocol identifies by its message. Callers act on
// only one cause: a response that is too large. All others stay opaque, so that no caller mistakes an ambiguous result
// for a definite failure.
func ambiguousCause(message string) error {
	if message == rpctypes.ErrGRPCRequestTooLarge.Error() {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return errors.New(message)
}

// toStatus converts an error for a unary call. fromStatus restores it at the caller.
func toStatus(err error) error {
	e := EncodeError(err)
	if e.Code == kvpb.ErrorCode_ERROR_CODE_REFUSED {
		return status.Error(codes.Code(e.GrpcCode), e.Message)
	}
	st, detailErr := status.New(codes.Unavailable, err.Error()).WithDetails(e)
	if detailErr != nil {
		return err
	}
	return st.Err()
}

func fromStatus(err error) error {
	if e := detail(err); e != nil {
		return DecodeError(e)
	}
	return err
}

// hasTypedError reports whether a status holds an error of EncodeError.
func hasTypedError(err error) bool { return detail(err) != nil }

func detail(err error) *kvpb.Error {
	for _, d := range status.Convert(err).Details() {
		if e, ok := d.(*kvpb.Error); ok {
			return e
		}
	}
	return nil
}
