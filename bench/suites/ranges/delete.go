package ranges

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/proc"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const maxGrowthMiB = 256

type deletion struct {
	*suite.Cluster
	keys                int
	initialMiB, peakMiB [cluster.Size]float64 // of anonymous memory, by node
	putLatencies        []time.Duration
}

// Delete returns the suite that deletes many keys with one request.
func Delete() suite.Suite {
	var d deletion
	return suite.Suite{
		Name:    "delete",
		Summary: "Deleting ten million keys of one range with one request (8 minutes)",
		Method: `
The first node gets the request, the second sends all events to a watch, and the third gets puts to a
different key. The suite fails if the memory of a node grows by more than 256 MiB.`,
		Quick: "--keys=30000",
		Flags: func(f *pflag.FlagSet) { f.IntVar(&d.keys, "keys", 10_000_000, "number of keys") },
		Run:   d.run,
	}
}

func (d *deletion) run(ctx context.Context, env *suite.Env) (err error) {
	d.Cluster, err = startCairn(ctx, env, noLoadSplits)
	if err != nil {
		return err
	}
	if err := storeScattered(ctx, d.Cluster, load.Dataset{Keys: d.keys, ValueBytes: 16}, &storeProgress{}); err != nil {
		return err
	}
	if err := errors.Join(load.Sleep(ctx, 5*time.Second), d.sampleMemory(ctx)); err != nil {
		return err
	}
	out := env.NewTable("Deletion with one request", "").NewBlock(fmt.Sprint(d.keys, " keys"), suite.Cairn)

	deleting, stop := context.WithTimeout(ctx, 8*time.Minute)
	var background errgroup.Group
	background.Go(func() error { return repeat(deleting, 100*time.Millisecond, d.sampleMemory) })
	background.Go(func() error { return repeat(deleting, 10*time.Millisecond, d.putOtherKey) })
	err = d.deleteAndWatch(deleting, out)
	stop()
	err = errors.Join(err, background.Wait())

	out.AddQuantiles("concurrent puts", d.putLatencies)
	for i, node := range d.Nodes {
		growth := d.peakMiB[i] - d.initialMiB[i]
		out.Add("memory growth of "+node.Name+", MiB", growth)
		if growth > maxGrowthMiB {
			err = errors.Join(err, fmt.Errorf("%s grew by %.0f MiB, want at most %d", node.Name, growth, maxGrowthMiB))
		}
	}
	return err
}

func (d *deletion) deleteAndWatch(ctx context.Context, out *report.Block) error {
	responses := d.Clients[1].Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithFragment())
	start := time.Now()
	result, err := d.Clients[0].Delete(ctx, "key/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	if int(result.Deleted) != d.keys {
		return fmt.Errorf("deleted %d keys, want %d", result.Deleted, d.keys)
	}
	out.Add("until the response, s", time.Since(start).Seconds())
	for received := 0; received < d.keys; {
		resp, open := <-responses
		if !open || resp.Err() != nil {
			return fmt.Errorf("the watch ended after %d events: %w", received, cmp.Or(resp.Err(), ctx.Err()))
		}
		for _, event := range resp.Events {
			if event.Type != clientv3.EventTypeDelete || event.Kv.ModRevision != result.Header.Revision {
				return fmt.Errorf("got event %v, want a deletion at revision %d", event, result.Header.Revision)
			}
		}
		received += len(resp.Events)
	}
	out.Add("until the last event, s", time.Since(start).Seconds())
	return nil
}

func (d *deletion) putOtherKey(ctx context.Context) error {
	start := time.Now()
	_, err := d.Clients[2].Put(ctx, "other", "x")
	d.putLatencies = append(d.putLatencies, time.Since(start))
	return err
}

func (d *deletion) sampleMemory(context.Context) error {
	for i, node := range d.Nodes {
		usage, err := proc.UsageOf(node.Pid())
		if err != nil {
			return err
		}
		currentMiB := usage.Anonymous / (1 << 20)
		d.initialMiB[i] = cmp.Or(d.initialMiB[i], currentMiB)
		d.peakMiB[i] = max(d.peakMiB[i], currentMiB)
	}
	return nil
}
