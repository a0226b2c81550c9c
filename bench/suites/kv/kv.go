// Package kv measures single puts and gets.
package kv

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/client"
)

// workload is a case of the comparison.
type workload struct {
	operation string
	clients   int
}

func (w workload) String() string { return fmt.Sprint(w.operation, " × ", w.clients) }

type throughput struct {
	*suite.Env
	subject                 string
	peers, operations       []string
	keyCounts, clientCounts []int
	useCairnClient          bool
}

// Throughput returns the suite that compares puts and gets with those of another server.
func Throughput() suite.Suite {
	var t throughput
	return suite.Suite{
		Name:    "kv",
		Summary: "Rate, latency and cost of puts and gets, compared with etcd (30 minutes)",
		Method: `
Two new clusters start for each peer and number of keys. Keys have 16 bytes and are chosen uniformly, values
have 256 bytes, and gets are linearizable.

With --cairn-client, all requests to Cairn come from one instance of its Go client, which sends them to the
leader, and in batches if they are concurrent. etcd is still measured with its own client.

A server is cairn, etcd-3.6, etcd-3.7 or the path of a Cairn binary, optionally followed by flags. To check
the method, compare etcd-3.7 with itself: every ratio must be near 1.`,
		Rounds:     5,
		Length:     5 * time.Second,
		Quick:      "--peers=etcd-3.7 --keys=10000 --rounds=1 --length=1s",
		CanProfile: true,
		Flags: func(f *pflag.FlagSet) {
			f.StringVar(&t.subject, "subject", suite.Cairn, "the `server` to measure")
			f.StringSliceVar(&t.peers, "peers", []string{suite.Etcd, "etcd-3.6"}, "the `servers` to compare it with")
			f.StringSliceVar(&t.operations, "ops", []string{"put", "get"}, "operations")
			f.IntSliceVar(&t.keyCounts, "keys", []int{10_000, 1_000_000}, "numbers of stored keys")
			f.IntSliceVar(&t.clientCounts, "clients", []int{1, 64, 512}, "numbers of concurrent requests")
			f.BoolVar(&t.useCairnClient, "cairn-client", false, "use Cairn's Go client for Cairn, instead of etcd's")
		},
		Run: t.run,
	}
}

func (t *throughput) run(ctx context.Context, env *suite.Env) error {
	t.Env = env
	if err := suite.CheckChoices("ops", t.operations, "put", "get"); err != nil {
		return err
	}
	for _, peer := range t.peers {
		for _, keys := range t.keyCounts {
			if err := t.compareWith(ctx, peer, load.Dataset{Keys: keys, ValueBytes: 256}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (t *throughput) compareWith(ctx context.Context, peer string, data load.Dataset) error {
	clusters, err := t.StartAll(ctx, []string{t.subject, peer})
	if err != nil {
		return err
	}
	operations := map[*suite.Cluster]map[string]load.Operation{}
	puts := make([]atomic.Int64, len(clusters))
	for i, c := range clusters {
		defer c.Stop()
		if err := data.Store(ctx, c.Clients); err != nil {
			return err
		}
		operations[c] = data.Operations(c.Clients)
		if _, isCairn := c.System.(cluster.Cairn); isCairn && t.useCairnClient {
			cairnClient, err := client.New(client.Config{Endpoints: c.Endpoints()})
			if err != nil {
				return err
			}
			defer cairnClient.Close()
			operations[c] = cairnOperations(cairnClient, data)
		}
		put := operations[c]["put"]
		operations[c]["put"] = func(ctx context.Context, r load.Request) error {
			puts[i].Add(1)
			return put(ctx, r)
		}
	}
	comparison := suite.Comparison[workload, *suite.Cluster]{
		Title:    fmt.Sprintf("Operation × clients, with %d keys", data.Keys),
		Subjects: clusters,
		Baseline: 1,
		Measure: func(w workload, c *suite.Cluster, out *report.Block) error {
			return t.measure(ctx, c, w.clients, operations[c][w.operation], out)
		},
	}
	for _, operation := range t.operations {
		for _, clients := range t.clientCounts {
			comparison.Cases = append(comparison.Cases, workload{operation, clients})
		}
	}
	writtenBefore := make([]float64, len(clusters))
	for i, c := range clusters {
		writtenBefore[i], err = c.BytesWritten()
		if err != nil {
			return err
		}
	}
	if err := comparison.Run(ctx, t.Env); err != nil {
		return err
	}
	return t.reportTotals(ctx, clusters, writtenBefore, puts)
}

func (t *throughput) measure(
	ctx context.Context, c *suite.Cluster, clients int, operation load.Operation, out *report.Block,
) error {
	countFlushes := func() (float64, error) {
		if flushes, err := cluster.Flushes(t.Dir); err == nil {
			return flushes, nil
		}
		return math.NaN(), nil // not every disk counts flushes, and the report omits NaN
	}
	result, err := t.Loop(clients).Run(ctx, operation,
		c.CPUSeconds, cluster.OwnCPUSeconds, cluster.MachineCPUSeconds, c.BytesWritten, countFlushes, c.Syncs)
	if err != nil {
		return err
	}
	result.Record(out)
	if result.Rate == 0 {
		return errors.New("no operation succeeded")
	}
	rates := result.CounterRates
	serverCores, ownCores, allCores := rates[0], rates[1], rates[2]
	written, flushes, syncs := rates[3], rates[4], rates[5]
	out.Add("CPU µs/op", 1e6*serverCores/result.Rate)
	out.Add("bytes/op", written/result.Rate)
	out.Add("syncs/op", syncs/result.Rate)
	out.Add("flushes/op", flushes/result.Rate)
	out.Add("cores used by others", max(0, allCores-serverCores-ownCores))
	return nil
}

func (t *throughput) reportTotals(
	ctx context.Context, clusters []*suite.Cluster, writtenBefore []float64, puts []atomic.Int64,
) error {
	table := t.NewTable("The three nodes together", clusters[1].Name)
	for i, c := range clusters {
		usage, err := c.Usage()
		if err != nil {
			return err
		}
		out := table.NewBlock("at the end", c.Name)
		out.Add("resident memory, MB", usage.Resident/1e6)
		out.Add("anonymous memory, MB", usage.Anonymous/1e6)
		out.Add("peak resident memory, MB", usage.PeakResident/1e6)
		if n := puts[i].Load(); n > 0 { // unlike a block, this includes the compactions between the blocks
			out.Add("bytes/put", (usage.Written-writtenBefore[i])/float64(n))
		}
	}
	idleCores, err := load.Rates(ctx, t.Length, clusters[0].CPUSeconds, clusters[1].CPUSeconds)
	for i, cores := range idleCores {
		table.NewBlock("without load", clusters[i].Name).Add("cores", cores)
	}
	return err
}

// cairnOperations is like load.Dataset.Operations, but uses Cairn's client.
func cairnOperations(c *client.Client, data load.Dataset) map[string]load.Operation {
	return map[string]load.Operation{
		"put": func(ctx context.Context, r load.Request) error {
			_, err := c.Put(ctx, load.Key(r.Random.IntN(data.Keys)), data.Value(r.Random.Int()))
			return err
		},
		"get": func(ctx context.Context, r load.Request) error {
			pair, _, err := c.Get(ctx, load.Key(r.Random.IntN(data.Keys)))
			if err == nil && len(pair.Value) != data.ValueBytes {
				return fmt.Errorf("got a value of %d bytes, want %d", len(pair.Value), data.ValueBytes)
			}
			return err
		},
	}
}
