package ranges

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

const bigKeyspace = "big"

type lifecycle struct {
	*suite.Cluster
	data       load.Dataset
	settleTime time.Duration
	progress   storeProgress
}

// Big returns the suite that fills and empties a large keyspace.
func Big() suite.Suite {
	l := lifecycle{data: load.Dataset{ValueBytes: valueBytes}}
	return suite.Suite{
		Name:    "big",
		Summary: "Loading, scanning and deleting ten million keys, while ranges split and merge (10 minutes)",
		Method: `
Reads and scans verify the keys while they are loaded. Later, the keys are deleted 10,000 at a time and
compacted. The suite ends when the keyspace has a single range again.`,
		Quick: "--keys=30000 --settle=1s",
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&l.data.Keys, "keys", 10_000_000, "number of keys")
			f.DurationVar(&l.settleTime, "settle", 20*time.Second, "time for the last splits after loading")
		},
		Run: l.run,
	}
}

func (l *lifecycle) run(ctx context.Context, env *suite.Env) (err error) {
	l.Cluster, err = startCairn(ctx, env, noLoadSplits)
	if err != nil {
		return err
	}
	if err := createKeyspace(ctx, l.Cluster, bigKeyspace, load.Dataset{}, 1); err != nil {
		return err
	}
	table := env.NewTable(fmt.Sprintf("A keyspace of %d keys", l.data.Keys), "")
	for _, phase := range []struct {
		name string
		run  func(context.Context) error
	}{
		{"load", l.fill},
		{"settle", func(ctx context.Context) error { return load.Sleep(ctx, l.settleTime) }},
		{"scan", l.verifyScan},
		{"delete and compact", l.deleteAll},
		{"merge", l.awaitMerges},
	} {
		start := time.Now()
		if err := phase.run(load.WithKeyspace(ctx, bigKeyspace)); err != nil {
			return fmt.Errorf("%s: %w", phase.name, err)
		}
		out := table.NewBlock(phase.name, suite.Cairn)
		out.Add("duration, s", time.Since(start).Seconds())
		ranges, err := countRanges(ctx, l.Cluster, bigKeyspace)
		if err != nil {
			return err
		}
		out.Count("ranges afterwards", ranges)
		log.Print(out)
	}
	return nil
}

// fill stores all keys while other goroutines verify them.
func (l *lifecycle) fill(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	filling, done := context.WithCancel(ctx)
	group.Go(func() error { return repeat(filling, 2*time.Millisecond, l.readVerifier()) })
	group.Go(func() error { return repeat(filling, time.Second, l.verifyScan) })
	group.Go(func() error {
		defer done()
		return storeScattered(ctx, l.Cluster, l.data, &l.progress)
	})
	return group.Wait()
}

// repeat calls do with pauses until it fails or ctx ends. The end of ctx is not an error.
func repeat(ctx context.Context, pause time.Duration, do func(context.Context) error) error {
	for load.Sleep(ctx, pause) == nil {
		if err := do(ctx); err != nil && ctx.Err() == nil {
			return err
		}
	}
	return nil
}

// readVerifier returns a function that reads a random key. The key may be absent, unless an earlier read has found it.
func (l *lifecycle) readVerifier() func(context.Context) error {
	var foundKeys []string
	return func(ctx context.Context) error {
		key := load.Key(rand.IntN(l.data.Keys))
		mustExist := len(foundKeys) > 0 && rand.IntN(4) == 0
		if mustExist {
			key = foundKeys[rand.IntN(len(foundKeys))]
		}
		var resp *clientv3.GetResponse
		err := l.Clients.Retry(ctx, func(client *clientv3.Client) (err error) {
			resp, err = client.Get(ctx, key)
			return err
		})
		switch {
		case err != nil:
			return err
		case len(resp.Kvs) > 0:
			foundKeys = append(foundKeys, key)
			return l.data.Check(resp.Kvs[0].Key, resp.Kvs[0].Value)
		case mustExist:
			return fmt.Errorf("key %q has disappeared", key)
		}
		return nil
	}
}

// verifyScan checks that: keys acknowledged before a scan <= keys in the scan <= keys sent before its end.
func (l *lifecycle) verifyScan(ctx context.Context) error {
	atLeast := int(l.progress.acknowledged.Load())
	var s scanner
	err := l.Clients.Retry(ctx, func(client *clientv3.Client) error {
		s = scanner{data: l.data}
		return s.stream(ctx, client)
	})
	if atMost := int(l.progress.sent.Load()); err == nil && (s.count < atLeast || s.count > atMost) {
		return fmt.Errorf("the scan has %d keys, want %d to %d", s.count, atLeast, atMost)
	}
	return err
}

// deleteAll also compacts the keyspace, because deleted keys count toward the size of a range until then.
func (l *lifecycle) deleteAll(ctx context.Context) error {
	const keysPerRequest = 10_000
	for first := 0; first < l.data.Keys; first += keysPerRequest {
		err := l.Clients.Retry(ctx, func(client *clientv3.Client) error {
			_, err := client.Delete(ctx, load.Key(first), clientv3.WithRange(load.Key(first+keysPerRequest)))
			return err
		})
		if err != nil {
			return err
		}
	}
	resp, err := l.Clients[0].Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if resp.Count > 0 {
		return fmt.Errorf("%d keys remain", resp.Count)
	}
	return l.Clients.Retry(ctx, func(client *clientv3.Client) error {
		_, err := client.Compact(ctx, resp.Header.Revision)
		return err
	})
}

func (l *lifecycle) awaitMerges(ctx context.Context) error {
	return load.Poll(ctx, time.Second, 10*time.Minute, func(ctx context.Context) error {
		ranges, err := countRanges(ctx, l.Cluster, bigKeyspace)
		if ranges > 1 {
			return fmt.Errorf("%d ranges remain", ranges)
		}
		return err
	})
}
