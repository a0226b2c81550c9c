// Command tls measures what TLS costs Cairn and etcd. It runs four clusters, and loads one at a time, in random order within each round. README.md
// describes the method.
package main

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/closedloop"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/peer"
)

type options struct {
	cairn, etcd string
	rounds      int
	length      time.Duration
}

// subject is a cluster, with the rate of each round for each operation.
type subject struct {
	*peer.Cluster
	tls   *tls.Config
	rates map[string][]float64
}

func main() {
	var o options
	flag.StringVar(&o.cairn, "cairn", "../bin/cairn", "`path` of Cairn's binary")
	flag.StringVar(&o.etcd, "etcd", "../bin/etcd", "`path` of etcd's binary")
	flag.IntVar(&o.rounds, "rounds", 9, "number of blocks for each cluster and operation")
	flag.DurationVar(&o.length, "length", 2*time.Second, "duration of a block")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "tls:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) (err error) {
	dir, err := filepath.Abs("out/tls")
	if err = errors.Join(err, os.MkdirAll(dir, 0o755)); err != nil {
		return err
	}
	subjects, err := start(ctx, o, dir)
	defer func() {
		for _, s := range subjects {
			err = errors.Join(err, s.Stop())
		}
		if err == nil {
			err = os.RemoveAll(dir)
		}
	}()
	if err != nil {
		return err
	}
	for _, s := range subjects {
		if err := s.block(ctx, load.Preload, o.length); err != nil {
			return err
		}
	}
	fmt.Println("operation  system  plain/s   TLS/s  TLS / plain: median (lowest, highest round)")
	for _, op := range []string{load.Put, load.Get} {
		for range o.rounds {
			for _, i := range rand.Perm(len(subjects)) {
				if err := subjects[i].block(ctx, op, o.length); err != nil {
					return err
				}
			}
		}
		for i, plain := range subjects[:2] {
			without, with := plain.rates[op], subjects[i+2].rates[op]
			var ratios []float64
			for round := range with {
				ratios = append(ratios, with[round]/without[round])
			}
			fmt.Printf("%-9s  %-6s  %7.0f  %6.0f  %.2f (%.2f, %.2f)\n", op, plain.Name, median(without), median(with), median(ratios), slices.Min(ratios), slices.Max(ratios))
		}
	}
	return nil
}

// start starts Cairn and etcd without TLS, then both with it. It also returns the running clusters after an error.
func start(ctx context.Context, o options, dir string) (subjects []*subject, err error) {
	certificate, err := peer.NewCertificate(dir)
	if err != nil {
		return nil, err
	}
	token, err := exec.CommandContext(ctx, o.cairn, "token", "create", "--bootstrap").Output()
	if err != nil {
		return nil, fmt.Errorf("cairn token create: %w", err)
	}
	cairn, etcd := peer.Cairn{Path: o.cairn}, peer.Etcd{Path: o.etcd}
	for _, c := range []struct {
		name, token string
		system      peer.System
		tls         *tls.Config
	}{
		{"cairn", "", cairn, nil}, {"etcd", "", etcd, nil},
		{"cairn-tls", string(token), peer.SecureCairn{Cairn: cairn, Certificate: certificate}, certificate.TLS},
		{"etcd-tls", "", peer.SecureEtcd{Etcd: etcd, Certificate: certificate}, certificate.TLS},
	} {
		if err := os.Setenv("CAIRN_TOKEN", c.token); err != nil {
			return subjects, err
		}
		cluster, err := peer.Start(ctx, c.name, c.system, filepath.Join(dir, c.name))
		if err != nil {
			return subjects, err
		}
		subjects = append(subjects, &subject{cluster, c.tls, make(map[string][]float64)})
	}
	return subjects, nil
}

// block runs one block of load, with the settings of make bench. Connections are opened before it counts.
func (s *subject) block(ctx context.Context, op string, length time.Duration) error {
	cfg := load.Config{
		Config:    closedloop.Config{Clients: 64, Warmup: 400 * time.Millisecond, Length: length, Timeout: 10 * time.Second, Seed: rand.Uint64()},
		Endpoints: s.Endpoints, Op: op, Conns: 6, Keys: 10_000, ValueBytes: 128, TLS: s.tls,
	}
	return load.Run(ctx, cfg, func(e closedloop.Event) error {
		if e.Report == nil {
			return nil
		}
		if e.Report.Errors > 0 {
			return fmt.Errorf("%s: %d operations failed, the first with: %s", s.Name, e.Report.Errors, e.Report.FirstError)
		}
		s.rates[op] = append(s.rates[op], e.Report.Rate())
		return nil
	})
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
