package cluster

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// Each activity of a cutter pauses for a random time below its limit.
const (
	operatorPause  = 2 * time.Second
	scanPause      = 100 * time.Millisecond
	overwritePause = 500 * time.Millisecond
	hotSpotPause   = 30 * time.Second
)

// With Splits.Automatic, a group alternates between limits under which most shards split, and limits under which they
// merge. A shard must exceed a limit for five seconds, so the operators then act only once in automaticOneIn turns.
const (
	lowLimits, lowTime   = "split_size=4KiB split_load=6", 11 * time.Second
	highLimits, highTime = "split_size=64GiB split_load=1000000", 11 * time.Second
	automaticOneIn       = 8
)

// StartCuts starts two operators who cut shards, and the clients that go with them. It does nothing without Splits.
func (c *Cluster) StartCuts(ctx context.Context, r *base.Rand) (stop func()) {
	if c == nil || c.Cutter == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	repeat := func(limit time.Duration, do func(r *base.Rand) error) {
		r := base.NewRand(r.Uint64())
		all.Go(func() {
			for ; ctx.Err() == nil; Sleep(ctx, time.Duration(r.Int63n(int64(limit)))) {
				_ = do(r) // anything may fail during a fault
			}
		})
	}
	t := c.Cutter
	for range 2 {
		repeat(operatorPause, func(r *base.Rand) error { return t.operate(ctx, r) })
	}
	if t.Automatic {
		repeat(time.Second, func(r *base.Rand) error {
			if time.Since(t.cycleStart)%(lowTime+highTime) < lowTime {
				return t.setLimits(ctx, r, lowLimits)
			}
			return t.setLimits(ctx, r, highLimits)
		})
	}
	if t.Owners {
		repeat(hotSpotPause, t.moveHotSpot)
	} else {
		writes := int64(scanKeys)
		repeat(scanPause, func(r *base.Rand) error { return t.scanner.scan(ctx, r) })
		repeat(overwritePause, func(*base.Rand) error {
			writes++
			return t.scanner.write(ctx, writes)
		})
	}
	return func() {
		cancel()
		all.Wait()
		_ = os.Remove(c.loadFile()) // it may not exist
	}
}

// moveHotSpot chooses the point whose owner reports load.
func (t *Cutter) moveHotSpot(r *base.Rand) error {
	return os.WriteFile(t.cluster.loadFile(), t.drawPoint(r), 0o644)
}

// setLimits changes the group's policy. It never interrupts the command, which could then take effect late.
func (t *Cutter) setLimits(ctx context.Context, r *base.Rand, limits string) error {
	if t.limits == limits {
		return nil
	}
	_, err := t.cluster.RunCLI(context.WithoutCancel(ctx), r, "policy set --keyspace %s %s", t.group, t.keysOf(limits))
	t.limits = limits
	if err != nil {
		t.limits = ""
	}
	return err
}

// keysOf returns those of the limits that apply to the group. Owners have no size, so Cairn refuses split_size.
func (t *Cutter) keysOf(limits string) string {
	if t.Owners {
		_, limits, _ = strings.Cut(limits, " ")
	}
	return limits
}

// PauseOperators stops manual cuts until resume is called.
func (t *Cutter) PauseOperators() (resume func()) {
	t.pauses.Add(1)
	return func() { t.pauses.Add(-1) }
}

// operate starts a split or a merge. The more shards there are, the more likely it is a merge.
func (t *Cutter) operate(ctx context.Context, r *base.Rand) error {
	if t.pauses.Load() > 0 || t.Automatic && !t.awaited.Load() && !OneIn(r, automaticOneIn) {
		return nil
	}
	_, err := t.request(ctx, r, 1+r.Int63n(int64(2*t.usualShards()-2)) < int64(t.routes.Len()))
	return err
}

// request asks a random node to split or merge a random shard.
func (t *Cutter) request(ctx context.Context, r *base.Rand, merge bool) (started *clusterpb.Reshard, err error) {
	c, point, all := t.cluster, t.drawPoint(r), t.routes.All()
	id := t.routes.At(string(point)).ID
	if merge {
		id, point = OneOf(r, all[:max(1, len(all)-1)]...).ID, nil
	} else if OneIn(r, 4) || t.routes.Route(id).Span.Start == string(point) {
		point = nil // the storage chooses
	}
	err = c.CallNode(ctx, c.RandomNode(r), RequestTimeout, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		if merge {
			resp, err := cl.MergeShards(ctx, &clusterpb.MergeShardsRequest{Group: t.group, Shard: uint32(id)})
			started = resp.GetReshard()
			return err
		}
		resp, err := cl.SplitShard(ctx, &clusterpb.SplitShardRequest{Group: t.group, Shard: uint32(id), Key: point})
		started = resp.GetReshard()
		return err
	})
	c.Logger.Info("cut requested", "shard", id, "merge", merge, "key", point, "error", err)
	return started, err
}

// drawPoint returns the point of a bucket, or of one of the scanner's keys.
func (t *Cutter) drawPoint(r *base.Rand) []byte {
	return []byte(t.point(OneOf(r, bucketPrefix(OneOf(r, t.cluster.Group.Shards...)), scanKey(r.Int63n(scanKeys)))))
}

// complete starts a split or a merge, and returns an error unless it succeeds.
func (t *Cutter) complete(ctx context.Context, r *base.Rand, merge bool) error {
	change, err := t.request(ctx, r, merge)
	for err == nil && change.GetState() != clusterpb.ReshardState_RESHARD_STATE_DONE {
		if change.GetState() == clusterpb.ReshardState_RESHARD_STATE_CANCELLED {
			return fmt.Errorf("cancelled: %v", change)
		}
		err = t.cluster.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
			resp, err := cl.AwaitReshard(ctx, &clusterpb.AwaitReshardRequest{Reshard: change})
			if err != nil {
				return fmt.Errorf("%v: %w", change, err)
			}
			change = resp.Reshard
			return nil
		})
	}
	return err
}
