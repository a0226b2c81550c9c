package main

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

const (
	// shardPoll is the interval at which commands ask whether shards serve. It is short compared with the promotion of a database server.
	shardPoll = 50 * time.Millisecond
	// progressInterval separates the lines that report a wait.
	progressInterval = 5 * time.Second
)

// awaitShards waits until all shards of a group serve and have all their copies, and reports the progress.
func awaitShards(ctx context.Context, e env, cl clusterpb.ClusterClient, group string) error {
	req := &clusterpb.ListShardsRequest{Group: group, Limit: ^uint32(0)}
	var reported time.Time
	return pollShards(ctx, cl, req, func(resp *clusterpb.ListShardsResponse) bool {
		for _, st := range resp.Shards {
			if !isComplete(st) {
				break
			}
			req.First++
		}
		total := resp.Group.GetRecord().GetShardGroup().GetShards()
		if req.First < total && time.Since(reported) > progressInterval {
			reported = time.Now()
			fmt.Fprintf(e.err, "waiting for %s and its copies (%d of %d shards are ready)\n", shardName(group, req.First), req.First, total)
		}
		return req.First >= total
	})
}

// isComplete reports whether a shard serves, and all its other copies have caught up.
func isComplete(st *clusterpb.ShardStatus) bool {
	v, caughtUp := toShardView(st), 0
	for _, f := range copyOn(st, v.Leader).GetFollowers() {
		if f.CaughtUp {
			caughtUp++
		}
	}
	return v.Leader != 0 && caughtUp >= len(v.Copies)-1
}

// awaitLeader waits until a shard serves. A database may need some time after Cairn has chosen the leader.
func awaitLeader(ctx context.Context, cl clusterpb.ClusterClient, name string) error {
	group, n, err := parseShard(name)
	if err != nil {
		return err
	}
	return pollShards(ctx, cl, &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1}, func(resp *clusterpb.ListShardsResponse) bool {
		return toShardView(resp.Shards[0]).Leader != 0
	})
}

func pollShards(ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.ListShardsRequest, done func(*clusterpb.ListShardsResponse) bool) error {
	for {
		if resp, err := cl.ListShards(ctx, req); err == nil && done(resp) {
			return nil
		}
		select {
		case <-time.After(shardPoll):
		case <-ctx.Done():
			return fmt.Errorf("the shard is not ready yet: see cairn shard show %s", shardName(req.Group, req.First))
		}
	}
}
