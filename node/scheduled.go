package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/drill"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/server"
)

// performer runs the tasks of scheduled operations. It makes the calls that the command would have made, to this
// node's own server. The permission for them was checked when the task was stored.
type performer struct {
	server *server.Server
	ops    func() *operations.Manager
	now    func() int64 // Unix microseconds
}

// perform implements operations.Config.Perform.
func (p performer) perform(ctx context.Context, s *metapb.Scheduled) (outcome string, err error) {
	ctx = caller.NewContext(ctx, caller.Caller{Kind: caller.LocalAdmin})
	switch task := s.Task.(type) {
	case *metapb.Scheduled_Transfer:
		outcome, err = p.transfer(ctx, task.Transfer, s.AtUnixMicros+operation.MaxLateness.Microseconds())
	case *metapb.Scheduled_Drill:
		outcome, err = p.drill(ctx, task.Drill)
	case *metapb.Scheduled_Apply:
		outcome, err = p.apply(ctx, task.Apply)
	default:
		err = errors.New("this node does not know the task: upgrade it")
	}
	if err != nil {
		return "", errors.New(status.Convert(err).Message())
	}
	return outcome, nil
}

// transfer waits until the successor could take over, but not beyond untilMicros. It then tries the hand-over only
// once, because each attempt may pause the clients.
func (p performer) transfer(ctx context.Context, t *metapb.ScheduledTransfer, untilMicros int64) (string, error) {
	try := func(dryRun bool) (*clusterpb.TransferRangeResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, base.ShardTransferTimeout)
		defer cancel()
		d, err := p.ops().CheckTransfer(ctx, base.RangeID(t.RangeId), base.NodeID(t.ToNode))
		if err != nil {
			return nil, err
		}
		if desc.ShardName(d) != t.Shard { // its range has passed to another shard
			return nil, fmt.Errorf("%s has split or merged, so nothing was done", t.Shard)
		}
		return clusterpb.NewClusterClient(p.server.OwnConn()).TransferRange(ctx,
			&clusterpb.TransferRangeRequest{RangeId: t.RangeId, ToNode: t.ToNode, Force: t.Force, DryRun: dryRun})
	}
	for _, err := try(true /* dryRun */); err != nil; _, err = try(true /* dryRun */) {
		if p.now()+successorPoll.Microseconds() > untilMicros {
			return "", err
		}
		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case <-time.After(successorPoll):
		}
	}
	resp, err := try(false /* dryRun */)
	if err != nil {
		return "", err
	}
	if resp.FromNode == resp.ToNode {
		return fmt.Sprintf("%s already leads %s", base.NodeID(t.ToNode), t.Shard), nil
	}
	return fmt.Sprintf("transferred the leadership of %s from %s to %s",
		t.Shard, base.NodeID(resp.FromNode), base.NodeID(t.ToNode)), nil
}

// drill fails unless every part of the drill has passed.
func (p performer) drill(ctx context.Context, d *metapb.ScheduledDrill) (string, error) {
	req := &clusterpb.RunDrillRequest{Group: d.Group, Shard: d.Shard, Only: d.Only, AcceptDataLoss: d.AcceptDataLoss}
	stream, err := clusterpb.NewDrillsClient(p.server.OwnConn()).RunDrill(ctx, req)
	var results []*metapb.DrillResult
	for err == nil {
		var resp *clusterpb.RunDrillResponse
		resp, err = stream.Recv()
		results = append(results, resp.GetResults()...)
	}
	if err != io.EOF {
		return "", err
	}
	var parts []string
	for _, r := range results {
		parts = append(parts, fmt.Sprintf("%s %s: %s", drill.PartName(r.Part), drill.OutcomeName(r.Outcome), r.Detail))
	}
	outcome := strings.Join(parts, "; ")
	if slices.ContainsFunc(results, func(r *metapb.DrillResult) bool { return r.Outcome != drill.Passed }) {
		return "", errors.New(outcome)
	}
	return outcome, nil
}

func (p performer) apply(ctx context.Context, a *metapb.ScheduledApply) (string, error) {
	file, err := declaration.Parse(a.File, a.Text)
	if err != nil {
		return "", err
	}
	gates := &metapb.RolloutPolicy{}
	proto.Merge(gates, a.Gates)
	gates.IgnoreWindow = true // the operator has chosen the time
	provisioner := provision.New(provision.Config{Conn: p.server.OwnConn(), Author: a.Author, Gates: gates})
	options := provision.ApplyOptions{DeleteAllOf: a.DeleteAllOf, MayWeaken: a.MayWeaken}
	changes, err := provisioner.Apply(ctx, file, options)
	if err != nil || len(changes) == 0 {
		return "no change", err
	}
	var paths []string
	for _, c := range changes[:min(len(changes), operation.MaxExamples)] {
		paths = append(paths, c.Path)
	}
	if more := len(changes) - len(paths); more > 0 {
		paths = append(paths, fmt.Sprintf("and %d more", more))
	}
	return "changed " + strings.Join(paths, ", "), nil
}
