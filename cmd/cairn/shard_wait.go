package main

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

// shardPoll is the interval at which commands ask whether shards serve. It is short compared with the promotion of a database server.
const shardPoll = 50 * time.Millisecond

// awaitLeaders waits until all shards of a group serve, and reports the progress.
func awaitLeaders(ctx context.Context, e env, cl clusterpb.ClusterClient, group string) error {
	var reported time.Time
	var waiting uint32
	return pollShards(ctx, cl, &clusterpb.ListShardsRequest{Group: group}, "cairn shard show "+shardName(group, 0), func(resp *clusterpb.ListShardsResponse) bool {
		n := toGroupStatusView(resp.Group).Leaderless
		if n > 0 && n != waiting && time.Since(reported) > time.Second {
			waiting, reported = n, time.Now()
			fmt.Fprintf(e.err, "waiting for the leader of %s\n", plural(int(n), "shard", "shards"))
		}
		return n == 0
	})
}

// awaitLeader waits until a shard serves. A database may need some time after Cairn has chosen the leader.
func awaitLeader(ctx context.Context, cl clusterpb.ClusterClient, name string) error {
	group, n, err := parseShard(name)
	if err != nil {
		return err
	}
	return pollShards(ctx, cl, &clusterpb.ListShardsRequest{Group: group, First: n, Limit: 1}, "cairn shard show "+name, func(resp *clusterpb.ListShardsResponse) bool {
		return toShardView(resp.Shards[0]).Leader != 0
	})
}

func pollShards(ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.ListShardsRequest, help string, done func(*clusterpb.ListShardsResponse) bool) error {
	for {
		if resp, err := cl.ListShards(ctx, req); err == nil && done(resp) {
			return nil
		}
		select {
		case <-time.After(shardPoll):
		case <-ctx.Done():
			return fmt.Errorf("no copy serves clients yet: see %s", help)
		}
	}
}
