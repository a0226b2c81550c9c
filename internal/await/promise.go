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
//
// A promise excuses the fault of a copy for a few seconds, but the caller may be about to stop the next node. So while
// a copy has a warning, the promises must have been kept for excusePeriod.
func (w *Shards) Kept(ctx context.Context, name string, limit time.Duration) error {
	w.reason = "no answer"
	wait := Loop{Limit: limit, Interval: promiseInterval}
	doubtedSince := time.Now() // the last time at which a promise was not known to be kept
	err := wait.Until(ctx, func(ctx context.Context) (bool, error) {
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		resp, err := w.client.Status(attempt, &clusterpb.StatusRequest{Problems: true})
		if code := status.Code(err); code == codes.PermissionDenied || code == codes.Unauthenticated {
			return false, err
		} else if err != nil {
			doubtedSince = time.Now()
			return false, Retryable(err)
		}
		promises := slices.DeleteFunc(resp.GetDiagnosis().GetPromises(), func(p *clusterpb.Promise) bool {
			return name != "" && p.Keyspace != name
		})
		if shardstatus.AllKept(promises) {
			warning := findCopyWarning(resp.Diagnosis.Problems, name)
			if warning == nil || time.Since(doubtedSince) >= excusePeriod {
				return true, nil
			}
			w.reason = warning.Cause
			w.Explain("a copy", w.reason)
			return false, nil
		}
		doubtedSince = time.Now()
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

// findCopyWarning returns a warning about a copy of the group, or of any group if its name is empty. It returns nil if
// there is none.
func findCopyWarning(problems []*clusterpb.Problem, group string) *clusterpb.Problem {
	for _, p := range problems {
		isOfGroup := group == "" || p.GetSubjects().GetKeyspace() == group
		if p.Kind == clusterpb.ProblemKind_PROBLEM_KIND_COPY_WARNING && isOfGroup {
			return p
		}
	}
	return nil
}
