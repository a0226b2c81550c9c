package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"text/tabwriter"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/load"
)

// Transactions that put 16 keys, in 1, 2, 4 or 16 random ranges of a keyspace with 64. Their keys rarely conflict, but their ranges do.
const (
	txnRanges       = 64
	txnKeysPerRange = 256
	txnPuts         = 16
)

// txnCell is a row of the table.
type txnCell struct{ clients, ranges int }

func (s *Suite) txns(ctx context.Context) (err error) {
	c, err := s.cairn(ctx, "txns", "--split-bytes", unlimited)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cs, err := dial(ctx, c.Endpoints)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cs.close()) }()
	if err := cs.createKeyspace(ctx, s, rangesName(txnRanges), txnRanges, txnRanges*txnKeysPerRange); err != nil {
		return err
	}
	var cells []txnCell
	for _, clients := range []int{1, 16} {
		for _, ranges := range []int{1, 2, 4, 16} {
			cells = append(cells, txnCell{clients, ranges})
		}
	}
	reports := map[txnCell][]closedloop.Report{}
	order := slices.Clone(cells)
	for range s.Rounds {
		for _, cell := range order {
			r, err := s.txnBlock(withKeyspace(ctx, rangesName(txnRanges)), cs, cell)
			if err != nil {
				return fmt.Errorf("%d clients, %d ranges: %w", cell.clients, cell.ranges, err)
			}
			s.Logf("%d clients, %d ranges: %.0f/s, p99 %s, %d failed %s", cell.clients, cell.ranges, r.Rate(), r.P99.Round(10*time.Microsecond), r.Errors, r.FirstError)
			reports[cell] = append(reports[cell], r)
		}
		slices.Reverse(order)
	}
	w := tabwriter.NewWriter(s.Out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "transactions of %d puts\t/s\tp50\tp99\trate to 1 range\tfailed\n", txnPuts)
	for _, cell := range cells {
		var rate, p50, p99, rates []float64
		failed := 0
		for i, r := range reports[cell] {
			rate, p50, p99, failed = append(rate, r.Rate()), append(p50, ms(r.P50)), append(p99, ms(r.P99)), failed+r.Errors
			rates = append(rates, r.Rate()/reports[txnCell{cell.clients, 1}][i].Rate())
		}
		fmt.Fprintf(w, "%d clients, %d ranges\t%.0f\t%.2f ms\t%.2f ms\t%s\t%d\n", cell.clients, cell.ranges, median(rate), median(p50), median(p99), spread(rates), failed)
	}
	return w.Flush()
}

func (s *Suite) txnBlock(ctx context.Context, cs conns, cell txnCell) (report closedloop.Report, err error) {
	value := string((&loader{seed: s.Seed, valueBytes: s.ValueBytes}).value(0))
	config := closedloop.Config{Clients: cell.clients, Warmup: s.Block / 5, Length: s.Block, Timeout: 10 * time.Second, Seed: s.Seed}
	err = closedloop.Run(ctx, config, func(ctx context.Context, client, n int, random *rand.Rand) error {
		ranges, first := random.Perm(txnRanges), random.IntN(txnKeysPerRange-txnPuts)
		var puts []clientv3.Op
		for i := range txnPuts {
			puts = append(puts, clientv3.OpPut(load.Key(ranges[i%cell.ranges]*txnKeysPerRange+first+i), value))
		}
		_, err := cs.at(client + n).Txn(ctx).Then(puts...).Commit()
		return err
	}, func(e closedloop.Event) error {
		if e.Report != nil {
			report = *e.Report
		}
		return nil
	})
	return report, err
}
