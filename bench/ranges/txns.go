package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"text/tabwriter"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/load"
)

// Transactions that put 16 keys, in 1 to 16 ranges of a keyspace with 64. Their keys never conflict, but their ranges do.
const (
	txnRanges       = 64
	txnPuts         = 16
	txnClients      = 16
	txnKeysPerRange = txnClients * txnPuts
)

// txnLoad is a row of the table.
type txnLoad struct {
	clients int
	ranges  int    // 0: a plain put
	choice  string // of ranges: random, the same for all clients, or their own
}

func (l txnLoad) String() string {
	if l.ranges == 0 {
		return fmt.Sprintf("%d clients, plain puts", l.clients)
	}
	return fmt.Sprintf("%d clients, %d %s ranges", l.clients, l.ranges, l.choice)
}

// txnCell is a load on one build: 0 is this one, and the others are those of -peer.
type txnCell struct {
	txnLoad
	build int
}

func (s *Suite) txns(ctx context.Context) (err error) {
	loads := []txnLoad{{txnClients, 2, "own"}, {txnClients, 2, "same"}, {txnClients, 16, "same"}}
	for _, clients := range []int{1, txnClients} {
		for _, ranges := range []int{0, 1, 2, 4, 16} {
			loads = append(loads, txnLoad{clients, ranges, "random"})
		}
	}
	builds := append([]string{s.Cairn}, s.Peers...)
	var clusters []conns
	var stops []func() error
	defer func() {
		for _, stop := range slices.Backward(stops) {
			err = errors.Join(err, stop())
		}
	}()
	for i, path := range builds {
		with := *s
		with.Cairn = path
		c, err := with.cairn(ctx, fmt.Sprint("txns-", i), "--split-bytes", unlimited)
		if err != nil {
			return err
		}
		stops = append(stops, c.Stop)
		cs, err := dial(ctx, c.Endpoints)
		if err != nil {
			return err
		}
		clusters, stops = append(clusters, cs), append(stops, cs.close)
		if err := cs.createKeyspace(ctx, s, rangesName(txnRanges), txnRanges, txnRanges*txnKeysPerRange); err != nil {
			return err
		}
	}
	ctx = withKeyspace(ctx, rangesName(txnRanges))
	var cells []txnCell
	for _, l := range loads {
		for i, cs := range clusters {
			if err := l.send(ctx, cs.at(0), 0, s.random, ""); !spansRanges(err) { // an old build refuses
				cells = append(cells, txnCell{l, i})
			}
		}
	}
	reports := map[txnCell][]closedloop.Report{}
	order := slices.Clone(cells)
	for range s.Rounds {
		for _, cell := range order {
			r, err := s.txnBlock(ctx, clusters[cell.build], cell.txnLoad)
			if err != nil {
				return fmt.Errorf("%s: %w", cell, err)
			}
			s.Logf("%s, build %d: %.0f/s, p50 %s, p99 %s, %d failed %s", cell, cell.build, r.Rate(), r.P50, r.P99, r.Errors, r.FirstError)
			reports[cell] = append(reports[cell], r)
		}
		slices.Reverse(order)
	}
	return s.printTxns(builds, cells, reports)
}

// printTxns prints the rate of this build relative to transactions in one range, and that of the others relative to this build.
func (s *Suite) printTxns(builds []string, cells []txnCell, reports map[txnCell][]closedloop.Report) error {
	w := tabwriter.NewWriter(s.Out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "transactions of %d puts\tbuild\t/s\tp50\tp99\trate to 1 range, or to this build\tfailed\n", txnPuts)
	for _, cell := range cells {
		baseline := txnCell{txnLoad{cell.clients, 1, "random"}, 0}
		if cell.build > 0 {
			baseline.txnLoad = cell.txnLoad
		}
		var rate, p50, p99, rates []float64
		failed := 0
		for i, r := range reports[cell] {
			rate, p50, p99, failed = append(rate, r.Rate()), append(p50, ms(r.P50)), append(p99, ms(r.P99)), failed+r.Errors
			rates = append(rates, r.Rate()/reports[baseline][i].Rate())
		}
		fmt.Fprintf(w, "%s\t%s\t%.0f\t%.2f ms\t%.2f ms\t%s\t%d\n", cell, filepath.Base(builds[cell.build]), median(rate), median(p50), median(p99), spread(rates), failed)
	}
	return w.Flush()
}

func (s *Suite) txnBlock(ctx context.Context, cs conns, l txnLoad) (report closedloop.Report, err error) {
	value := string((&loader{seed: s.Seed, valueBytes: s.ValueBytes}).value(0))
	config := closedloop.Config{Clients: l.clients, Warmup: s.Block / 5, Length: s.Block, Timeout: 10 * time.Second, Seed: s.Seed}
	err = closedloop.Run(ctx, config, func(ctx context.Context, client, n int, random *rand.Rand) error {
		return l.send(ctx, cs.at(client+n), client, random, value)
	}, func(e closedloop.Event) error {
		if e.Report != nil {
			report = *e.Report
		}
		return nil
	})
	return report, err
}

// send sends one request of a client.
func (l txnLoad) send(ctx context.Context, c *clientv3.Client, client int, random *rand.Rand, value string) error {
	ranges := random.Perm(txnRanges)
	if l.choice != "random" {
		slices.Sort(ranges)
	}
	if l.choice == "own" {
		ranges = ranges[client*l.ranges:]
	}
	key := func(at, i int) string { return load.Key(ranges[at]*txnKeysPerRange + client*txnPuts + i) }
	if l.ranges == 0 {
		_, err := c.Put(ctx, key(0, 0), value)
		return err
	}
	var puts []clientv3.Op
	for i := range txnPuts {
		puts = append(puts, clientv3.OpPut(key(i%l.ranges, i), value))
	}
	_, err := c.Txn(ctx).Then(puts...).Commit()
	return err
}
