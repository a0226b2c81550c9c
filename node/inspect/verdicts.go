package inspect

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/node/router"
)

// This file obtains the verdicts. Normally the schedulers have them, and nothing here depends on the number of ranges.

// AskSchedulers returns the verdicts of all schedulers: those on the leaders of `root` and of each range of `meta`.
func AskSchedulers(ctx context.Context, rt *router.Router) (*kvpb.Verdicts, error) {
	all := &kvpb.Verdicts{}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		for key, more := []byte(nil), true; more; more = len(key) > 0 {
			var resp *nodepb.JudgeResponse
			var end []byte
			err := rt.OnLeader(ctx, index, key, func(ctx context.Context, l router.Leader) (err error) {
				end = l.Range.End
				req := &nodepb.JudgeRequest{IndexRangeId: l.Range.RangeId}
				resp, err = nodepb.NewSchedulerClient(l.Conn).Judge(ctx, req)
				return err
			})
			if err != nil {
				return nil, err
			}
			all.Totals = append(all.Totals, resp.Verdicts.GetTotals()...)
			all.Repairs = append(all.Repairs, resp.Verdicts.GetRepairs()...)
			all.AwaitingWindow = append(all.AwaitingWindow, resp.Verdicts.GetAwaitingWindow()...)
			all.LiveNodes = append(all.LiveNodes, resp.Verdicts.GetLiveNodes()...)
			key = end
		}
	}
	return all, nil
}

// readVerdicts reads the records, and asks the schedulers. It leaves Cluster.Verdicts nil if they are in doubt or fail.
func (in *Inspector) readVerdicts(ctx context.Context, req Request, c *diagnosis.Cluster) {
	if req.Records != nil {
		c.Records = *req.Records
	} else if err := in.reader().readSys(ctx, &c.Records); err != nil {
		c.Records = diagnosis.Records{}
		c.Gaps = append(c.Gaps, diagnosis.UnreadRecords(status.Convert(err).Message()))
		return
	}
	if diagnosis.SchedulersInDoubt(c.Members) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, in.readTimeout())
	defer cancel()
	var err error
	c.Verdicts, err = in.cfg.Verdicts(ctx)
	if err != nil {
		reason := "no scheduler answers: " + status.Convert(err).Message()
		c.Gaps = append(c.Gaps, diagnosis.Gap{Unchecked: "repairs and moves", Reason: reason})
	}
}

// judgeReplicas derives the verdicts from the reports of the replicas. It needs no quorum, but reads the whole index
// and asks the reachable nodes about all their replicas, unless the inspection has done so already.
func (in *Inspector) judgeReplicas(ctx context.Context, req Request, c *diagnosis.Cluster) {
	ctx, cancel := context.WithTimeout(ctx, in.readTimeout())
	defer cancel()
	var reading sync.WaitGroup
	var indexErr error
	if c.Records.Read && req.Records == nil {
		reading.Go(func() { indexErr = in.reader().readRanges(ctx, &c.Records) })
	}
	if !req.Ranges && !req.Replicas {
		var answers []Answer
		isSilent := func(id uint64) bool {
			return slices.ContainsFunc(c.Status.Nodes, func(n *clusterpb.NodeEntry) bool {
				return n.Node.NodeId == id && !n.Reachable
			})
		}
		in.askAllBut(ctx, isSilent, question{&clusterpb.NodeStatusRequest{Ranges: true}, &answers})
		c.Ranges = merge(in.cfg.ClusterID, answers).Ranges
	}
	reading.Wait()
	if indexErr != nil {
		c.Records.Ranges = nil
		c.Gaps = append(c.Gaps, diagnosis.Gap{
			Unchecked: "ranges without a reachable replica",
			Reason:    status.Convert(indexErr).Message(),
		})
	}
	c.Verdicts = diagnosis.JudgeReplicas(c)
}
