// Command ranges measures the effect of many ranges in a keyspace: puts and gets with 1 to 1,000 ranges, the latency during a split, consistent reads
// and transactions over several ranges, and scans compared with etcd.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// parts lists all parts in their order. big, delete and moves run only on request.
var parts = []struct {
	name string
	run  func(*Suite, context.Context) error
}{
	{"puts", func(s *Suite, ctx context.Context) error { return s.throughput(ctx, "put") }},
	{"gets", func(s *Suite, ctx context.Context) error { return s.throughput(ctx, "get") }},
	{"split", (*Suite).splitLatency},
	{"snapshot", (*Suite).snapshots},
	{"txns", (*Suite).txns},
	{"scan", (*Suite).scan},
	{"big", (*Suite).big},
	{"delete", (*Suite).deleteInOneRequest},
	{"moves", (*Suite).moves},
}

type options struct {
	parts, ranges string
	seconds       float64
	quick         bool
}

func main() {
	s := &Suite{Out: os.Stdout}
	var o options
	flag.StringVar(&o.parts, "parts", "puts,gets,split,snapshot,txns,scan", "comma-separated `list` of parts to run; also: big, delete, moves")
	flag.StringVar(&o.ranges, "ranges", "1,10,100,1000", "comma-separated `list` of numbers of ranges for puts and gets")
	flag.Float64Var(&o.seconds, "seconds", 5, "duration of a block in seconds")
	flag.BoolVar(&o.quick, "quick", false, "run a rough comparison in less than two minutes")
	flag.IntVar(&s.Rounds, "rounds", 5, "number of rounds, with one block per keyspace")
	flag.IntVar(&s.Clients, "clients", 64, "number of concurrent operations")
	flag.IntVar(&s.Keys, "keys", 100_000, "number of keys per keyspace for puts and gets")
	flag.IntVar(&s.ValueBytes, "value-bytes", 128, "size of a value")
	flag.IntVar(&s.Splits, "splits", 10, "number of splits to measure")
	flag.IntVar(&s.MoveRanges, "move-ranges", 12, "number of ranges of 64 MiB for moves")
	flag.IntVar(&s.ScanKeys, "scan-keys", 10_000_000, "number of keys for scan and big")
	flag.IntVar(&s.DeleteKeys, "delete-keys", 10_000_000, "number of keys for delete")
	flag.DurationVar(&s.EtcdScanLimit, "etcd-scan", time.Minute, "limit for a paged scan of etcd")
	flag.StringVar(&s.Profiles, "profile", "", "write CPU profiles of the servers during puts and gets to `dir`")
	flag.Func("peer", "`path` of another build of Cairn with which txns compares; may be repeated", func(path string) error {
		s.Peers = append(s.Peers, path)
		return nil
	})
	flag.Uint64Var(&s.Seed, "seed", 0, "seed for the order of blocks, the keys and the values; 0: random")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx, s, o); err != nil {
		fmt.Fprintln(os.Stderr, "ranges:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s *Suite, o options) (err error) {
	for _, c := range strings.Split(o.ranges, ",") {
		n, err := strconv.Atoi(c)
		if err != nil || n < 1 {
			return fmt.Errorf("-ranges: invalid number %q", c)
		}
		s.Ranges = append(s.Ranges, n)
	}
	if s.Block = time.Duration(o.seconds * float64(time.Second)); o.quick {
		s.quick()
	}
	if s.Seed == 0 {
		s.Seed = rand.Uint64N(1 << 32)
	}
	wanted := strings.Split(o.parts, ",")
	for _, w := range wanted {
		if !slices.ContainsFunc(parts, func(p struct {
			name string
			run  func(*Suite, context.Context) error
		}) bool {
			return p.name == w
		}) {
			return fmt.Errorf("-parts: unknown part %q", w)
		}
	}
	start := time.Now()
	s.Logf = func(format string, args ...any) {
		fmt.Fprintf(os.Stderr, "%6.1fs  %s\n", time.Since(start).Seconds(), fmt.Sprintf(format, args...))
	}
	if err := s.build(ctx, slices.Contains(wanted, "scan")); err != nil {
		return err
	}
	if err := s.open(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close(err)) }()
	fmt.Fprintf(s.Out, "seed %d, %s\n", s.Seed, time.Now().Format("2 January 2006"))
	for _, p := range parts {
		if !slices.Contains(wanted, p.name) {
			continue
		}
		s.Logf("%s", p.name)
		if err := p.run(s, ctx); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// quick reduces all sizes.
func (s *Suite) quick() {
	s.Rounds, s.Block, s.Keys, s.Splits, s.ScanKeys, s.EtcdScanLimit, s.MoveRanges = 2, time.Second, 20_000, 3, 200_000, 3*time.Second, 4
	s.Ranges = slices.DeleteFunc(s.Ranges, func(n int) bool { return n > 100 })
}

// build builds the programs.
func (s *Suite) build(ctx context.Context, etcd bool) error {
	out, err := filepath.Abs("../out")
	if err != nil {
		return err
	}
	s.Cairn, s.Load, s.Etcd, s.Dir = filepath.Join(out, "cairn"), filepath.Join(out, "load"), filepath.Join(out, "etcd"), filepath.Join(out, "ranges")
	for _, b := range []struct {
		binary, dir, pkg string
		wanted           bool
	}{{s.Cairn, "../..", "./cmd/cairn", true}, {s.Load, "..", "./cmd/load", true}, {s.Etcd, "../etcd", "go.etcd.io/etcd/server/v3", etcd}} {
		if !b.wanted {
			continue
		}
		cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", b.binary, b.pkg)
		cmd.Dir, cmd.Env = b.dir, append(os.Environ(), "CGO_ENABLED=0")
		if output, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("building %s: %w\n%s", b.binary, err, output)
		}
	}
	return nil
}
