package await

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// NotKeptError means that a wait has ended before the promises were kept.
type NotKeptError struct{ Reason string }

func (e *NotKeptError) Error() string { return "stopped waiting: " + e.Reason }

// Kept waits until a group or keyspace keeps its promise, or all of them if name is empty. A limit of 0 means none. It
// reports what is missing, and the progress of a repair. If it stops waiting, it returns a *NotKeptError.
func (w *Shards) Kept(ctx context.Context, name string, limit time.Duration) error {
	w.reason = "no answer"
	wait := Loop{Limit: limit, Interval: promiseInterval}
	err := wait.Until(ctx, func(ctx context.Context) (bool, error) {
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		resp, err := w.client.Status(attempt, &clusterpb.StatusRequest{Problems: true})
		if code := status.Code(err); code == codes.PermissionDenied || code == codes.Unauthenticated {
			return false, err
		} else if err != nil {
			return false, Retryable(err)
		}
		promises := slices.DeleteFunc(resp.GetDiagnosis().GetPromises(), func(p *clusterpb.Promise) bool {
			return name != "" && p.Keyspace != name
		})
		if shardstatus.AllKept(promises) {
			return true, nil
		}
		w.reason = "the node has no verdict yet"
		if texts := shardstatus.DescribePromises(promises); len(texts) > 0 {
			w.reason = strings.Join(append([]string{texts[0].Summary}, texts[0].Details...), "\n  ")
		}
		w.Explain("the promise", w.reason)
		return false, nil
	})
	if stopped, ok := errors.AsType[*StoppedError](err); ok && stopped.PollsFailed {
		return stopped.Cause
	} else if ok {
		return &NotKeptError{w.names(w.reason)}
	}
	return err
}
