package main

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// shardWait waits for shards, and prints the reason whenever it changes.
type shardWait struct {
	*await.Shards
	client clusterpb.ClusterClient
	names  *cli.Directory
}

func newShardWait(e cli.Env, cl clusterpb.ClusterClient, out printer) *shardWait {
	report := func(line string) { fmt.Fprintln(e.Err, line) }
	return &shardWait{await.NewShards(cl, out.nodes.WithNames, report), cl, out.nodes}
}

// transfer hands a shard over, and returns when it serves again. It fails if another copy serves then.
func (w *shardWait) transfer(
	ctx context.Context, name string, req *clusterpb.TransferRangeRequest,
) (*clusterpb.TransferRangeResponse, error) {
	reporting, stop := context.WithCancel(ctx)
	var reporter sync.WaitGroup
	reporter.Go(func() {
		select {
		case <-time.After(await.ReportInterval):
			_, _ = w.awaitLeader(reporting, name, req.ToNode) // only prints progress; TransferRange decides the result
		case <-reporting.Done():
		}
	})
	resp, err := w.client.TransferRange(cli.WithoutNotices(ctx), req)
	stop()
	reporter.Wait()
	if err != nil {
		return nil, err
	}
	leader, err := w.awaitLeader(ctx, name, anyNode)
	if err == nil && leader != req.ToNode {
		return nil, fmt.Errorf("%s was handed over to %s, but %s leads it now: cairn events has the reason",
			name, w.names.Name(req.ToNode), w.names.Name(leader))
	}
	return resp, err
}

// anyNode makes awaitLeader accept a leader on any node.
const anyNode = 0

// awaitLeader waits until a shard serves clients on a node, and returns that node. That may be some time after Cairn
// has chosen the leader, because the database has to promote its copy.
func (w *shardWait) awaitLeader(ctx context.Context, name string, node uint64) (leader uint64, _ error) {
	group, n, err := findShard(ctx, w.client, name)
	if err != nil {
		return 0, err
	}
	req := &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1}
	err = w.Until(cli.WithoutNotices(ctx), req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
		leader = toShardView(resp.Shards[0]).Leader
		if leader != 0 && (node == anyNode || leader == node) {
			return "", true
		}
		pending := fmt.Sprintf("n%d has not handed over yet", leader)
		return cmp.Or(shardstatus.WhyNotReady(resp.Shards[0]), pending), false
	})
	return leader, err
}
