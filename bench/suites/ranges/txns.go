package ranges

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	txnRanges       = 64
	txnPuts         = 16
	txnClients      = 16
	txnKeysPerRange = txnClients * txnPuts // each client has its own keys in each range
)

// txnLoad is a case of the comparison.
type txnLoad struct {
	clients int
	ranges  int // that a transaction writes to; 0 stands for a plain put
	// choice is "random" ranges, the same "shared" ranges for all clients, "private" ranges for each, or random ranges
	// with "conflicting" keys.
	choice string
}

// Txns returns the suite that measures transactions over several ranges.
func Txns() suite.Suite {
	var peers []string
	var only string
	return suite.Suite{
		Name:    "txns",
		Summary: "Transactions over 1 to 16 ranges (8 minutes)",
		Method: `
Each transaction puts 16 keys in a keyspace of 64 ranges. The ranges are chosen at random, shared by all
clients, or private to each client, and the keys of different clients differ. Only in the cases named
"conflicting" do all transactions that meet in a range write the same keys.`,
		Rounds:     5,
		Length:     5 * time.Second,
		Quick:      "--rounds=1 --length=500ms",
		CanProfile: true,
		Flags: func(f *pflag.FlagSet) {
			f.StringSliceVar(&peers, "peers", nil, "`paths` of other Cairn binaries to compare with")
			f.StringVar(&only, "cases", "", "measure only the cases whose names match this `regexp`")
		},
		Run: func(ctx context.Context, env *suite.Env) error { return compareTxns(ctx, env, peers, only) },
	}
}

func compareTxns(ctx context.Context, env *suite.Env, peers []string, only string) error {
	selected, err := regexp.Compile(only)
	if err != nil {
		return fmt.Errorf("--cases: %w", err)
	}
	clusters, err := env.StartAll(ctx, append([]string{suite.Cairn}, peers...))
	if err != nil {
		return err
	}
	data := load.Dataset{Keys: txnRanges * txnKeysPerRange, ValueBytes: valueBytes}
	for _, c := range clusters {
		if err := c.CLI(ctx, nil, "policy", "set", "split_size=off", "split_load=off"); err != nil {
			return err
		}
		if err := createKeyspace(ctx, c, "txns", data, txnRanges); err != nil {
			return err
		}
	}
	cases := []txnLoad{
		{txnClients, 2, "private"}, {txnClients, 2, "shared"}, {txnClients, 16, "shared"},
		{txnClients, 2, "conflicting"}, {txnClients, 16, "conflicting"},
	}
	for _, clients := range []int{1, txnClients} {
		for _, ranges := range []int{0, 1, 2, 4, 16} {
			cases = append(cases, txnLoad{clients, ranges, "random"})
		}
	}
	cases = slices.DeleteFunc(cases, func(l txnLoad) bool { return !selected.MatchString(l.String()) })
	if len(cases) == 0 {
		return fmt.Errorf("--cases: %q matches no case, such as %q", only, txnLoad{txnClients, 16, "random"})
	}
	return suite.Comparison[txnLoad, *suite.Cluster]{
		Title:    fmt.Sprintf("Transactions of %d puts × clients", txnPuts),
		Cases:    cases,
		Subjects: clusters,
		Baseline: len(clusters) - 1,
		Measure: func(l txnLoad, c *suite.Cluster, out *report.Block) error {
			operation := l.operation(c.Clients, string(data.Value(0)))
			return env.Measure(load.WithKeyspace(ctx, "txns"), c, l.clients, operation, out)
		},
	}.Run(ctx, env)
}

func (l txnLoad) String() string {
	if l.ranges == 0 {
		return fmt.Sprint("plain put × ", l.clients)
	}
	return fmt.Sprintf("%s, %s × %d", rangeCount(l.ranges), l.choice, l.clients)
}

func (l txnLoad) operation(clients load.Clients, value string) load.Operation {
	return func(ctx context.Context, r load.Request) error {
		ranges := r.Random.Perm(txnRanges) // the request uses the first ones
		if l.choice == "shared" || l.choice == "private" {
			slices.Sort(ranges)
		}
		if l.choice == "private" {
			ranges = ranges[r.Client*l.ranges:]
		}
		key := func(rangeIndex, n int) string {
			if l.choice == "conflicting" {
				return load.Key(rangeIndex*txnKeysPerRange + n/l.ranges)
			}
			return load.Key(rangeIndex*txnKeysPerRange + r.Client*txnPuts + n)
		}
		if l.ranges == 0 {
			_, err := clients.For(r).Put(ctx, key(ranges[0], 0), value)
			return err
		}
		puts := make([]clientv3.Op, txnPuts)
		for n := range puts {
			puts[n] = clientv3.OpPut(key(ranges[n%l.ranges], n), value)
		}
		_, err := clients.For(r).Txn(ctx).Then(puts...).Commit()
		return err
	}
}
