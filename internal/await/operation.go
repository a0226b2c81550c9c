package await

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
)

// StillRunningError means that a wait has stopped, while the operation or the backup continues in the cluster.
type StillRunningError struct{ message string }

func (e *StillRunningError) Error() string { return e.message }

// Operation watches an operation until it has ended, and returns its last record, whether it has succeeded or not. It
// passes each change to show. After the limit, which may be 0, it returns a *StillRunningError.
func Operation(
	ctx context.Context, cl clusterpb.ClusterClient, id uint64, limit time.Duration, show func(*metapb.Operation),
) (*metapb.Operation, error) {
	var stream clusterpb.Cluster_WatchOperationClient // nil at first, and after it has broken
	var last *metapb.Operation
	err := Loop{Limit: limit}.Until(ctx, func(ctx context.Context) (ended bool, err error) {
		if stream == nil {
			stream, err = cl.WatchOperation(ctx, &clusterpb.WatchOperationRequest{OpId: id})
		}
		var resp *clusterpb.WatchOperationResponse
		if err == nil {
			resp, err = stream.Recv()
		}
		switch {
		case errors.Is(err, io.EOF) || status.Code(err) == codes.Unavailable:
			stream = nil
			return false, Retryable(err)
		case err != nil:
			return false, err
		}
		last = resp.Operation
		show(last)
		return !operation.Active(last), nil
	})
	if err == nil {
		return last, nil
	}
	stopped, ok := errors.AsType[*StoppedError](err)
	if !ok {
		stopped = &StoppedError{Cause: err, PollsFailed: true}
	}
	if stopped.PollsFailed && last == nil { // the operation may not exist
		return nil, stopped.Cause
	}
	message := fmt.Sprintf("%v, but operation %d is still running: see cairn op show %[2]d", stopped, id)
	return nil, &StillRunningError{message}
}
