// Package elastic takes a group of the sample database from one shard through growth, hot spots and deletion, and
// measures how Cairn follows without an operator. node/e2e runs it in virtual time, and asserts the bounds.
package elastic

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

const (
	// HotBound is the load of the busiest node, relative to the mean, below which a hot spot counts as spread.
	HotBound = 1.5
	// quietTime is how long the shards must stay unchanged to count as settled. It is longer than the scheduler needs
	// to react to a change.
	quietTime = 20 * time.Second
	// settleLimit and mergeLimit end a phase that does not reach its goal.
	settleLimit = 90 * time.Second
	mergeLimit  = 3 * time.Minute
	// writers is the number of clients that add or delete data at once.
	writers = 16
)

// Config describes a run. All fields are required.
type Config struct {
	Nodes      int
	Bytes      int           // the final size of the data
	ValueBytes int           // the size of each value
	GrowFor    time.Duration // the time in which the data and the load grow
	Rate       int           // the final number of requests per second
	Seed       uint64
	Logf       func(format string, args ...any)
}

// Policy returns the assignments for the group's policy. The data then needs about 32 shards, and a hot spot 8.
func (c Config) Policy() []string {
	return []string{
		fmt.Sprintf("split_size=%dKiB", c.Bytes/22>>10),
		fmt.Sprint("split_load=", c.Rate/7),
		"merge_after=10s",
	}
}

// Phase is the result of one part of a run.
type Phase struct {
	Name string
	// Took is the time until the goal of the phase was reached for good. If Reached is not set, the phase gave up then.
	Took    time.Duration
	Reached bool
	Shards  int // at the end
	// BytesSkew and LoadSkew divide the figure of the fullest or busiest node by the mean, at the end. They come from
	// the client's own counts and routes. PeakLoadSkew is the highest LoadSkew during the phase.
	BytesSkew, LoadSkew, PeakLoadSkew float64
	// These are the changes that the client's map has shown. Copies counts the copies that were created over the
	// network.
	Splits, Merges, Copies, HandOvers int
	Requests                          int
	Errors                            []error
}

// Run runs the phases grow, settle, hot spot (twice), delete and merge on an empty group that is partitioned by key.
// A failed request does not end the run.
func Run(ctx context.Context, cfg Config, routes *client.ShardMap) ([]Phase, error) {
	r := &run{Config: cfg, routes: routes, db: shardkv.NewClient(routes), known: routes.All(), hotSlot: noHotSpot}
	defer r.db.Close()
	background, stop := context.WithCancel(ctx)
	r.wg.Go(func() { r.sendRequests(background) })
	r.wg.Go(func() { r.watchRoutes(background) })
	defer r.wg.Wait()
	defer stop()

	start := time.Now()
	r.forEachValue(ctx, cfg.GrowFor, r.addValue)
	r.endPhase("grow", time.Since(start), true /* reached */)
	r.await(ctx, "settle", settleLimit, quietTime, func() bool { return time.Since(r.changedAt) > time.Second })
	isSpread := func() bool { return r.loadSkew() < HotBound }
	for i, slot := range []int{slots / 5, slots * 7 / 10} {
		r.locked(func() { r.hotSlot = slot })
		r.await(ctx, fmt.Sprint("hot spot ", i+1), settleLimit, quietTime, isSpread)
	}
	r.locked(func() { r.hotSlot, r.rate = noHotSpot, float64(cfg.Rate)/50 })
	start = time.Now()
	r.forEachValue(ctx, cfg.GrowFor/5, r.deleteValue)
	r.endPhase("delete", time.Since(start), true /* reached */)
	r.await(ctx, "merge", mergeLimit, 0 /* hold */, func() bool { return len(r.known) == 1 })
	return r.phases, ctx.Err()
}

// forEachValue calls do for all values in random order, spread over at least the given time.
func (r *run) forEachValue(ctx context.Context, length time.Duration, do func(ctx context.Context, i int)) {
	var all errgroup.Group
	all.SetLimit(writers)
	start, order := time.Now(), rand.New(rand.NewPCG(r.Seed, 0)).Perm(r.values())
	for n, i := range order {
		if !sleep(ctx, time.Until(start.Add(length/time.Duration(len(order))*time.Duration(n)))) {
			break
		}
		all.Go(func() error { do(ctx, i); return nil })
	}
	_ = all.Wait() // the phase collects the errors
}

// await ends a phase when a goal has held for the time hold, or does not hold after limit. It calls goal under r.mu.
func (r *run) await(ctx context.Context, name string, limit, hold time.Duration, goal func() bool) {
	start, missedAt, reached := time.Now(), time.Now(), false
	for sleep(ctx, time.Second) {
		r.locked(func() { reached = goal() })
		if !reached {
			missedAt = time.Now()
		}
		if reached && time.Since(missedAt) > hold || missedAt.Sub(start) > limit {
			break
		}
	}
	r.endPhase(name, missedAt.Sub(start)+time.Second, reached)
}

func (r *run) endPhase(name string, took time.Duration, reached bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	p := r.phase
	p.Name, p.Took, p.Reached = name, took.Round(time.Second), reached
	p.Shards, p.BytesSkew, p.LoadSkew = len(r.known), r.bytesSkew(), r.loadSkew()
	r.phases, r.phase = append(r.phases, p), Phase{}
	r.Logf("%s: %s, %d shards, bytes %.2f and load %.2f times the mean; %d splits, %d merges, %d copies, "+
		"%d hand-overs; %d of %d requests failed", p.Name, p.Took, p.Shards, p.BytesSkew, p.LoadSkew,
		p.Splits, p.Merges, p.Copies, p.HandOvers, len(p.Errors), p.Requests)
}

// watchRoutes counts the changes of the shards.
func (r *run) watchRoutes(ctx context.Context) {
	for sleep(ctx, 100*time.Millisecond) {
		now := r.routes.All()
		r.mu.Lock()
		before := r.phase.changes()
		r.phase.countChanges(r.known, now)
		r.known = now
		if r.phase.changes() != before {
			r.changedAt = time.Now()
		}
		if skew := r.loadSkew(); skew > r.phase.PeakLoadSkew {
			r.phase.PeakLoadSkew = skew
		}
		r.mu.Unlock()
	}
}

func (p *Phase) changes() int { return p.Splits + p.Merges + p.Copies + p.HandOvers }

func (p *Phase) countChanges(before, after []client.ShardRoute) {
	p.Merges += len(before)
	for _, now := range after {
		i := slices.IndexFunc(before, func(old client.ShardRoute) bool { return old.Span.Start == now.Span.Start })
		if i < 0 {
			p.Splits++
			continue
		}
		p.Merges-- // the boundary remains
		if before[i].ID != now.ID {
			continue
		}
		if before[i].Leader.Endpoint != now.Leader.Endpoint {
			p.HandOvers++
		}
		for _, c := range now.Copies {
			if !slices.ContainsFunc(before[i].Copies, func(m shard.Member) bool { return m.Endpoint == c.Endpoint }) {
				p.Copies++
			}
		}
	}
}

// sleep reports whether ctx has outlasted the given time.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
