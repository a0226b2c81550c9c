package shards

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/examples/shardkv"
)

const (
	itemBytes = 50_000
	// quietSplits is the number of splits without writers, whose traffic is thus only that of the split.
	quietSplits = 5
	// controlTime is how long the writers run without a change. It is about as long as a split takes.
	controlTime = 50 * time.Millisecond
	// changeTimeout limits a split or a merge. It allows for a node that copies the shard again.
	changeTimeout = 2 * time.Minute
)

// splits is a run of the suite shard-splits.
type splits struct {
	megabytes      []int
	count, writers int

	dir     string
	cluster clusterpb.ClusterClient
	client  *shardkv.Client
	items   int    // number of items that have been stored
	first   uint32 // the shard with the first key
	failed  []error
}

// Splits measures how long a split delays writes.
func Splits() suite.Suite {
	var s splits
	return suite.Suite{
		Name:    "shard-splits",
		Summary: "Pause of writes when a small and a large shard split (4 minutes)",
		Method: `
Three processes of the sample database hold one shard, which is filled with items of 50 kB. The shard is then split in
the middle and merged again, many times. Meanwhile each writer puts one small value after the other, and both halves
have writers. A pause is the duration of the slowest write during one change, as its client sees it, with all retries.
The control is the same figure for 50 ms without a change.

The traffic is that of the machine's loopback interface, with all headers. It is measured during further splits without
writers. Snapshots counts the copies that received their data again, during all splits and merges.`,
		Flags: func(flags *pflag.FlagSet) {
			flags.IntSliceVar(&s.megabytes, "mb", []int{10, 1000}, "sizes of the shard, in MB")
			flags.IntVar(&s.count, "splits", 200, "number of splits at each size")
			flags.IntVar(&s.writers, "writers", 2, "number of writers for each half")
		},
		Quick: "--mb=10 --splits=10",
		Run:   s.run,
	}
}

func (s *splits) run(ctx context.Context, env *suite.Env) error {
	group, err := startPartitioned(ctx, env, copiesPerShard, "split_size=off", "split_load=off", "merge=off")
	defer group.stop()
	if err != nil {
		return err
	}
	conn, err := grpc.NewClient(group.nodes[0], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	s.dir, s.cluster, s.client = env.Dir, clusterpb.NewClusterClient(conn), shardkv.NewClient(group.routes)
	defer s.client.Close()
	table := env.NewTable(fmt.Sprintf("%d splits and merges with %d writers", s.count, 2*s.writers), "" /* baseline */)
	for _, megabytes := range slices.Sorted(slices.Values(s.megabytes)) {
		log.Printf("filling the shard to %d MB", megabytes)
		if err := s.fill(ctx, megabytes*1e6/itemBytes); err != nil {
			return err
		}
		log.Print("splitting and merging")
		if err := s.measure(ctx, table.NewBlock("one shard", fmt.Sprint(megabytes, " MB"))); err != nil {
			return err
		}
	}
	return nil
}

func (s *splits) fill(ctx context.Context, items int) error {
	defer func() { s.items = items }()
	return load.ForEach(ctx, items-s.items, 4 /* goroutines */, func(ctx context.Context, i int) error {
		return s.client.Put(ctx, load.Key(s.items+i), load.Dataset{ValueBytes: itemBytes}.Value(s.items+i))
	})
}

func (s *splits) measure(ctx context.Context, out *report.Block) error {
	snapshotsBefore, err := s.countSnapshots()
	if err != nil {
		return err
	}
	control := func(ctx context.Context) error { return load.Sleep(ctx, controlTime) }
	var pauses [3][]time.Duration
	s.failed = nil
	for range s.count {
		for i, change := range []func(context.Context) error{control, s.split, s.merge} {
			pause, err := s.slowestWrite(ctx, change)
			if err != nil {
				return err
			}
			pauses[i] = append(pauses[i], pause)
		}
	}
	for i, name := range []string{"control", "pause at a split", "pause at a merge"} {
		out.AddQuantiles(name, pauses[i])
	}
	out.CountErrors("failed writes", s.failed)
	var traffic float64
	for range quietSplits {
		before, errBefore := cluster.LoopbackBytes()
		err := errors.Join(s.split(ctx), control(ctx)) // the last follower may take a little longer
		after, errAfter := cluster.LoopbackBytes()
		if err := errors.Join(errBefore, err, errAfter, s.merge(ctx)); err != nil {
			return err
		}
		traffic += after - before
	}
	out.Add("traffic of a split, kB", traffic/quietSplits/1000)
	snapshots, err := s.countSnapshots()
	out.Count("snapshots", snapshots-snapshotsBefore)
	return err
}

// slowestWrite runs the writers from before a change until each has completed a write that began after the change.
func (s *splits) slowestWrite(ctx context.Context, change func(context.Context) error) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	var mu sync.Mutex
	var slowest time.Duration
	write := func(key string) {
		start := time.Now()
		err := s.client.Put(ctx, key, []byte("value"))
		mu.Lock()
		defer mu.Unlock()
		slowest = max(slowest, time.Since(start))
		if err != nil {
			s.failed = append(s.failed, err)
		}
	}
	var started, running sync.WaitGroup
	var changed atomic.Bool
	for i := range 2 * s.writers {
		key := fmt.Sprintf("%c%d", "az"[i%2], i) // before or after all items
		started.Add(1)
		running.Go(func() {
			write(key)
			for started.Done(); !changed.Load(); {
				write(key)
			}
			write(key)
		})
	}
	started.Wait()
	err := change(ctx)
	changed.Store(true)
	running.Wait()
	return slowest, err
}

func (s *splits) split(ctx context.Context) error {
	return s.reshard(ctx, func() (*clusterpb.Reshard, error) {
		resp, err := s.cluster.SplitShard(ctx, &clusterpb.SplitShardRequest{Group: shardGroup, Shard: s.first})
		return resp.GetReshard(), err
	})
}

func (s *splits) merge(ctx context.Context) error {
	return s.reshard(ctx, func() (*clusterpb.Reshard, error) {
		resp, err := s.cluster.MergeShards(ctx, &clusterpb.MergeShardsRequest{Group: shardGroup, Shard: s.first})
		return resp.GetReshard(), err
	})
}

// reshard starts a change, and waits until it is done. It repeats a change that Cairn refuses, as during a hand-over.
func (s *splits) reshard(ctx context.Context, start func() (*clusterpb.Reshard, error)) error {
	return load.Poll(ctx, controlTime, changeTimeout, func(ctx context.Context) error {
		r, err := start()
		for err == nil && r.State != clusterpb.ReshardState_RESHARD_STATE_DONE {
			var resp *clusterpb.AwaitReshardResponse
			resp, err = s.cluster.AwaitReshard(ctx, &clusterpb.AwaitReshardRequest{Reshard: r})
			r = resp.GetReshard()
			if r.GetState() == clusterpb.ReshardState_RESHARD_STATE_CANCELLED {
				err = errors.New(r.Refusal)
			}
		}
		if err != nil {
			log.Printf("change of shard %d failed: %v", s.first, err)
			return err
		}
		s.first = r.Cut.To[0].Id
		return nil
	})
}

// countSnapshots counts the snapshots that the databases have logged.
func (s *splits) countSnapshots() (n int, _ error) {
	names, err := filepath.Glob(filepath.Join(s.dir, "*.log"))
	for _, name := range names {
		text, errRead := os.ReadFile(name)
		n, err = n+bytes.Count(text, []byte("copy started")), errors.Join(err, errRead)
	}
	return n, err
}
