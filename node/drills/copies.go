package drills

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/shards/drill"
	"github.com/cairndb/cairn/shard"
)

// copies reaches the copies of the shard for one drill. It is safe for concurrent use.
type copies struct {
	cfg   *Config
	group string
	shard uint32
	drill uint64 // the ID of the drill
}

var errUnsupported = errors.New("the node or its database does not support drills")

func (c copies) status(ctx context.Context) (*clusterpb.ShardStatus, error) {
	resp, err := c.cfg.Admin.ListShards(ctx, &clusterpb.ListShardsRequest{Group: c.group, First: c.shard, Limit: 1})
	if err != nil {
		return nil, err
	}
	return resp.Shards[0], nil
}

// call takes a step on one node. It fills in the drill and the shard.
func (c copies) call(ctx context.Context, node base.NodeID, call shard.DrillCall) (shard.DrillAnswer, error) {
	call.ID = c.drill
	call.Shard = shard.ID(c.shard)
	req := &clusterpb.DrillLocallyRequest{Group: c.group, Call: agentwire.EncodeDrillCall(call)}
	resp, err := clusterpb.NewDrillsPeerClient(c.cfg.Conn(node)).DrillLocally(ctx, req)
	if status.Code(err) == codes.Unimplemented {
		err = errUnsupported
	}
	if err != nil {
		return shard.DrillAnswer{}, fmt.Errorf("%s: %s", node, reasonOf(err))
	}
	return agentwire.DecodeDrillAnswer(resp.Answer), nil
}

// callLeader takes a step on whichever copy leads, and repeats it after errors for at most limit.
func (c copies) callLeader(
	ctx context.Context, limit time.Duration, step shard.DrillStep,
) (answer shard.DrillAnswer, err error) {
	err = retry(ctx, limit, func(ctx context.Context) error {
		st, err := c.status(ctx)
		if err != nil {
			return err
		}
		leader := drill.CopiesOf(st).Leader
		if leader == 0 {
			return errors.New("the shard has no leader")
		}
		answer, err = c.call(ctx, leader, shard.DrillCall{Step: step})
		return err
	})
	return answer, err
}

// withStallTimeout returns a context that ends when no copy has made progress for limit, for example with a checkpoint
// or a rewind.
func (c copies) withStallTimeout(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	return stall.WithTimeout(ctx, limit, func(ctx context.Context) bool {
		st, _ := c.status(ctx) // an error shows no progress
		return slices.ContainsFunc(st.GetCopies(), (*clusterpb.CopyStatus).GetProgressing)
	})
}

// retry is repeat, for at most limit.
func retry(ctx context.Context, limit time.Duration, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	return repeat(ctx, f)
}

// repeat calls f until it succeeds, or ctx ends. It prefers an error that the end of ctx has not caused.
func repeat(ctx context.Context, f func(context.Context) error) (last error) {
	for {
		err := f(ctx)
		if err == nil || last == nil || ctx.Err() == nil {
			last = err
		}
		if err == nil || !pause(ctx, pollInterval) {
			return last
		}
	}
}

// pause waits for a duration, and reports whether ctx is still active.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func reasonOf(err error) string { return status.Convert(err).Message() }
