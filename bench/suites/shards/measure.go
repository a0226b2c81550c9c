package shards

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

const (
	warmup    = 5 * time.Second
	hotFactor = 4 // a hot shard gets this many times the writes of a normal shard
	// Writes that take longer than slowWrite are counted, because percentiles of events of different lengths do not
	// show which event has delayed more clients.
	slowWrite = 100 * time.Millisecond
)

func (db *database) killBusiest(ctx context.Context, out *report.Block) error {
	node := db.busiest()
	if err := db.failOver(ctx, node, out); err != nil {
		return err
	}
	return db.startNode(node)
}

// failOver kills a node, and records the pauses of the shards that it has led.
func (db *database) failOver(ctx context.Context, node int, out *report.Block) error {
	return db.underLoad(ctx, nil, out, func() error {
		for _, id := range db.ledBy(node) {
			db.timeline.add("stop", id, time.Now())
		}
		db.kill(node)
		return nil
	})
}

func (db *database) drainBusiest(ctx context.Context, out *report.Block) error {
	node := db.busiest()
	err := db.underLoad(ctx, nil, out, func() error {
		if err := db.manager.drain(ctx, node); err != nil {
			return err
		}
		return await(ctx, "the node to lead nothing", func() bool { return len(db.ledBy(node)) == 0 })
	})
	return errors.Join(err, db.manager.uncordon(ctx, node))
}

func (db *database) ledBy(node int) (ids []shard.ID) {
	for id := range shard.ID(db.shards) {
		if db.routes.Route(id).Leader.Endpoint == db.DatabaseAddresses[node] {
			ids = append(ids, id)
		}
	}
	return ids
}

// busiest returns the node that leads the most shards. It excludes node 0, which receives the commands.
func (db *database) busiest() (busiest int) {
	for node := range db.processes {
		if node != 0 && (busiest == 0 || len(db.ledBy(node)) > len(db.ledBy(busiest))) {
			busiest = node
		}
	}
	return busiest
}

// settle waits until no copy and no leader has moved for settleTime.
func (db *database) settle(ctx context.Context) error {
	lastVersion, changedAt := uint64(0), time.Now()
	return await(ctx, "the moves to end", func() bool {
		var version uint64
		for id := range shard.ID(db.shards) {
			route := db.routes.Route(id)
			version += route.Generation + uint64(route.Epoch)
		}
		if version != lastVersion {
			lastVersion, changedAt = version, time.Now()
		}
		return time.Since(changedAt) > db.settleTime
	})
}

// underLoad writes to all shards while event runs, and records the pauses of the shards and what the clients saw.
func (db *database) underLoad(ctx context.Context, hot []shard.ID, out *report.Block, event func() error) error {
	writing, stop := context.WithCancel(ctx)
	defer stop()
	samplesByShard := make([]load.Samples, db.shards)
	var writers sync.WaitGroup
	for id := range shard.ID(db.shards) {
		writers.Go(func() { samplesByShard[id] = db.writeShard(writing, id, db.writeRate(id, hot)) })
	}
	if err := load.Sleep(ctx, warmup); err != nil {
		return err
	}
	db.timeline.reset()
	start := time.Now()
	if err := event(); err != nil {
		return err
	}
	var pauses []time.Duration
	err := await(ctx, "all shards to serve again", func() (allEnded bool) {
		pauses, allEnded = db.timeline.pauses()
		return allEnded
	})
	end := time.Now()
	stop()
	writers.Wait()

	samples := slices.Concat(samplesByShard...)
	out.Add("duration, s", end.Sub(start).Seconds())
	out.Add("pauses", float64(len(pauses)))
	out.AddQuantiles("pause", pauses)
	out.AddQuantiles("write before", samples.Latencies(start.Add(-warmup/2), start))
	meanwhile := samples.Latencies(start, end)
	out.AddQuantiles("write meanwhile", meanwhile)
	slow := slices.DeleteFunc(meanwhile, func(d time.Duration) bool { return d <= slowWrite })
	out.Add(fmt.Sprint("writes above ", slowWrite), float64(len(slow)))
	out.CountErrors("failed or ambiguous writes", samples.Errors())
	return err
}

// writeRate returns a shard's writes per second. The total over all shards does not depend on how many are hot.
func (db *database) writeRate(id shard.ID, hot []shard.ID) float64 {
	rate := float64(db.shards) / float64(db.shards+(hotFactor-1)*len(hot)) / db.writeInterval.Seconds()
	if slices.Contains(hot, id) {
		return hotFactor * rate
	}
	return rate
}

// writeShard writes until ctx ends. Unlike an open loop, it skips the writes that become due while one is pending.
func (db *database) writeShard(ctx context.Context, id shard.ID, perSecond float64) (samples load.Samples) {
	interval := time.Duration(float64(time.Second) / perSecond)
	due := time.Now().Add(interval * time.Duration(id) / time.Duration(db.shards)) // staggers the shards
	for load.Sleep(ctx, time.Until(due)) == nil {
		start := time.Now()
		err := db.put(context.WithoutCancel(ctx), id, "key", []byte("value"))
		samples = append(samples, load.Sample{Due: start, End: time.Now(), Err: err})
		due = due.Add(time.Since(due).Truncate(interval) + interval)
	}
	return samples
}

func (db *database) put(ctx context.Context, id shard.ID, key string, value []byte) error {
	ctx, cancel := context.WithTimeout(ctx, load.Timeout)
	defer cancel()
	_, err := db.client.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: value}}})
	return err
}

// fill stores about the given number of bytes in each shard. The values cannot be compressed.
func (db *database) fill(ctx context.Context, sizes []int) error {
	const maxValueBytes, writers = 256 << 10, 4
	return load.ForEach(ctx, len(sizes), writers, func(ctx context.Context, id int) error {
		for offset := 0; offset < sizes[id]; offset += maxValueBytes {
			value := make([]byte, min(maxValueBytes, sizes[id]-offset))
			_, _ = rand.Read(value) // it cannot fail
			if err := db.put(ctx, shard.ID(id), load.Key(offset), value); err != nil {
				return err
			}
		}
		return nil
	})
}

// idle compares the idleCost of the database with its idleCost before it had shards.
func (db *database) idle(ctx context.Context, withoutShards []float64, out *report.Block) error {
	withShards, err := db.idleCost(ctx)
	if err != nil {
		return err
	}
	for i, metric := range []string{"cores", "TCP segments/s", "log syncs/s"} {
		out.Add(metric, withShards[i])
		out.Add(metric+" without shards", withoutShards[i])
		out.Add(metric+" per shard", (withShards[i]-withoutShards[i])/float64(db.shards))
	}
	return nil
}

// idleCost returns the CPU time, the TCP segments and the log syncs, each per second.
func (db *database) idleCost(ctx context.Context) ([]float64, error) {
	if err := load.Sleep(ctx, warmup+db.Length); err != nil { // by default, this outlasts the 20 s until hibernation
		return nil, err
	}
	logSyncs := func() (float64, error) { return db.manager.logSyncs(ctx) }
	return load.Rates(ctx, db.Length, db.cpuSeconds, cluster.TCPSegments, logSyncs)
}

func (db *database) cpuSeconds() (total float64, err error) {
	if db.etcdServers != nil {
		total, err = db.etcdServers.CPUSeconds()
	}
	for _, process := range db.processes {
		seconds, processErr := process.CPUSeconds()
		total, err = total+seconds, errors.Join(err, processErr)
	}
	return total, err
}
