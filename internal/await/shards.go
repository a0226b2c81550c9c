package await

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// Shards waits for shards, and reports the reason whenever it changes. It is not safe for concurrent use.
type Shards struct {
	client clusterpb.ClusterClient
	names  func(text string) string
	report func(line string)

	reason     string    // the latest reason for waiting
	reported   string    // the reason that was reported last
	reportedAt time.Time // when it was reported; initially the start of the wait
}

// NewShards starts a wait. names replaces the IDs of nodes in a text, and report receives the lines for the user.
func NewShards(cl clusterpb.ClusterClient, names func(text string) string, report func(line string)) *Shards {
	return &Shards{client: cl, names: names, report: report, reportedAt: time.Now()}
}

// Complete waits until all shards of a group serve and have all their copies.
func (w *Shards) Complete(ctx context.Context, group string) error {
	req := &clusterpb.ListShardsRequest{Group: group, Limit: math.MaxUint32}
	ready := 0
	return w.Until(ctx, req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
		for _, st := range resp.Shards {
			if reason := shardstatus.WhyNotReady(st); reason != "" {
				req.First = st.Shard
				return fmt.Sprintf("%s (%d of %d shards are ready)", reason, ready, resp.Group.GetShards()), false
			}
			ready++
		}
		req.First = resp.Next
		return "", resp.Next == 0
	})
}

// Until lists shards until check reports that the wait is over. Otherwise check returns the reason, or "" if unknown.
func (w *Shards) Until(
	ctx context.Context, req *clusterpb.ListShardsRequest, check func(*clusterpb.ListShardsResponse) (string, bool),
) error {
	wait := Loop{Interval: shardInterval}
	err := wait.Until(ctx, func(ctx context.Context) (bool, error) {
		switch resp, err := w.client.ListShards(ctx, req); {
		case err == nil:
			reason, done := check(resp)
			if done {
				return true, nil
			}
			w.reason = cmp.Or(reason, w.reason)
		case req.Limit == 1 && status.Code(err) == codes.NotFound:
			return false, err // the shard has split or merged, or its group was dropped
		case ctx.Err() == nil: // the deadline of the command limits these failures
			w.reason = status.Convert(err).Message()
		}
		w.Explain(shardName(req.Group, req.First), w.reason)
		return false, nil
	})
	if _, stopped := errors.AsType[*StoppedError](err); stopped {
		return fmt.Errorf("%s is not ready yet: %s: see cairn shard show %[1]s",
			shardName(req.Group, req.First), cmp.Or(w.reason, "no answer"))
	}
	return err
}

// Explain reports why the wait for a subject continues, unless it has reported that reason last, or another one within
// ReportInterval.
func (w *Shards) Explain(subject, reason string) {
	if reason != w.reported && time.Since(w.reportedAt) > ReportInterval {
		w.reported, w.reportedAt = reason, time.Now()
		w.report(fmt.Sprintf("waiting for %s: %s", subject, w.names(reason)))
	}
}

func shardName(group string, shard uint32) string { return fmt.Sprintf("%s/%d", group, shard) }
