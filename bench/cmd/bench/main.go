// Command bench compares Cairn with etcd, and Cairn's Raft loops with dragonboat's, on this machine. It builds and runs the programs, and prints a
// table. README.md describes the method and the columns.
//
// It fails if a program cannot be built or run, but never because of a result. It then prints what it has measured so far.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/compare"
	"github.com/cairndb/cairn/bench/peer"
)

// Time limits of one comparison, without building.
const (
	fullBudget  = 9 * time.Minute
	quickBudget = 105 * time.Second
)

// options contains the flags.
type options struct {
	quick, profile bool
	seed           uint64
	pairs          int
	length         time.Duration
	format, save   string
	subject        string
	peers, ops     []string
	keys, clients  []int
}

// dragonboat is the peer of the Raft loops. All other peers are servers.
const dragonboat = "dragonboat"

func main() {
	var o options
	flag.BoolVar(&o.quick, "quick", false, "run a rough comparison with etcd 3.7 and 10,000 keys, in less than 2 minutes")
	flag.StringVar(&o.subject, "subject", "cairn", "the `server` to measure: cairn, etcd-3.6, etcd-3.7, or the path of a Cairn binary followed by flags")
	listFlag(&o.peers, "peers", "what to compare it with, in turn: servers as for -subject, or dragonboat (default etcd-3.7,etcd-3.6,dragonboat)", text)
	listFlag(&o.keys, "keys", "numbers of stored keys, in turn (default 10000,1000000)", strconv.Atoi)
	listFlag(&o.ops, "ops", "operations: put, get, get@leader (default put,get)", text)
	listFlag(&o.clients, "clients", "numbers of clients (default 1,64,512)", strconv.Atoi)
	flag.Uint64Var(&o.seed, "seed", 0, "seed for the order of blocks and the data; 0: random")
	flag.IntVar(&o.pairs, "pairs", 0, "number of pairs of blocks per row; 0: default")
	flag.DurationVar(&o.length, "length", 0, "duration of a block; 0: default")
	flag.BoolVar(&o.profile, "profile", false, "write CPU profiles of all servers to out/profiles, one set per row")
	flag.StringVar(&o.format, "o", "text", "output format: text or json")
	flag.StringVar(&o.save, "save", "", "also write the result as JSON to `file`")
	flag.Parse()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// listFlag defines a flag with comma-separated values.
func listFlag[T any](list *[]T, name, usage string, parse func(string) (T, error)) {
	flag.Func(name, usage, func(values string) error {
		for s := range strings.SplitSeq(values, ",") {
			v, err := parse(s)
			if err != nil {
				return err
			}
			*list = append(*list, v)
		}
		return nil
	})
}

func text(s string) (string, error) { return s, nil }

func run(ctx context.Context, o options) error {
	if o.format != "text" && o.format != "json" {
		return fmt.Errorf("-o: unknown format %q, want text or json", o.format)
	}
	out, err := filepath.Abs("out")
	if err != nil {
		return err
	}
	release, err := lock(out)
	if err != nil {
		return err
	}
	defer release()
	start := time.Now()
	logf := func(format string, args ...any) {
		fmt.Fprintf(os.Stderr, "%6.1fs  %s\n", time.Since(start).Seconds(), fmt.Sprintf(format, args...))
	}
	suites, err := o.suites(ctx, &builder{out: out, logf: logf})
	if err != nil {
		return err
	}
	var results []*compare.Result
	for _, suite := range suites {
		result, err := suite.Run(ctx)
		if err != nil {
			err = fmt.Errorf("%w\nserver logs: %s", err, suite.Dir)
		}
		if result != nil {
			results = append(results, result)
			err = errors.Join(err, o.output(results))
		}
		if err != nil {
			return err
		}
		if err := os.RemoveAll(suite.Dir); err != nil {
			return err
		}
	}
	return nil
}

// lock creates the output directory and locks it for this run. Concurrent runs would overwrite each other's files and distort the results.
func lock(out string) (release func(), err error) {
	if err := os.MkdirAll(out, 0o755); err != nil {
		return nil, err
	}
	lock, err := os.Create(filepath.Join(out, "lock"))
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("%s is in use by another run; wait for its end", out), lock.Close())
	}
	return func() { _ = lock.Close() }, nil // closing releases the lock
}

// suites builds the programs, and returns a comparison for each peer and number of keys.
func (o options) suites(ctx context.Context, b *builder) (suites []*compare.Suite, err error) {
	peers, keys := []string{"etcd-3.7", "etcd-3.6", dragonboat}, []int{10_000, 1_000_000}
	base := compare.Suite{Config: o.config(), Dir: filepath.Join(b.out, "run"), Budget: fullBudget, Logf: b.logf}
	if o.quick {
		peers, keys, base.Budget = peers[:1], keys[:1], quickBudget
	}
	if o.profile {
		base.Profiles = filepath.Join(b.out, "profiles")
	}
	base.Loader = b.build(ctx, "load", ".", "./cmd/load")
	base.Names[0], base.Systems[0] = o.server(ctx, b, o.subject)
	for _, name := range orDefault(o.peers, peers) {
		s := base
		if name == dragonboat {
			s.Config.Ops, s.LoopNames = nil, [2]string{"cairn's loops", dragonboat}
			s.Loops = [2]string{b.build(ctx, "loops", "loops", "."), b.build(ctx, dragonboat, dragonboat, ".")}
			suites = append(suites, &s)
			continue
		}
		if s.Names[1], s.Systems[1] = o.server(ctx, b, name); s.Names[1] == s.Names[0] {
			s.Names[1] += "-peer"
		}
		for _, s.Config.Keys = range orDefault(o.keys, keys) {
			suites = append(suites, new(s))
		}
	}
	return suites, b.err
}

// server builds the server that a flag names.
func (o options) server(ctx context.Context, b *builder, name string) (string, peer.System) {
	if module, ok := map[string]string{"etcd-3.6": "etcd36", "etcd-3.7": "etcd"}[name]; ok {
		return name, peer.Etcd{Path: b.build(ctx, name, module, "go.etcd.io/etcd/server/v3"), Profile: o.profile}
	}
	path, flags, _ := strings.Cut(name, " ")
	if path == "cairn" {
		path = b.build(ctx, path, "..", "./cmd/cairn")
	}
	return filepath.Base(path), peer.Cairn{Path: path, Extra: strings.Fields(flags), Profile: o.profile}
}

func orDefault[T any](list, fallback []T) []T {
	if len(list) == 0 {
		return fallback
	}
	return list
}

// config returns the configuration that all comparisons share.
func (o options) config() compare.Config {
	seed := cmp.Or(o.seed, rand.Uint64()>>33) // short enough to type
	c := compare.Full(seed)
	if o.quick {
		c = compare.Quick(seed)
	}
	c.Pairs, c.Length = cmp.Or(o.pairs, c.Pairs), cmp.Or(o.length, c.Length)
	c.Ops, c.Clients = orDefault(o.ops, c.Ops), orDefault(o.clients, c.Clients)
	return c
}

// output prints the last result, and saves all of them.
func (o options) output(results []*compare.Result) error {
	if o.save != "" {
		data, err := json.MarshalIndent(results, "", "  ")
		if err == nil {
			err = os.WriteFile(o.save, append(data, '\n'), 0o644)
		}
		if err != nil {
			return err
		}
	}
	last := results[len(results)-1]
	if o.format == "json" {
		return json.NewEncoder(os.Stdout).Encode(last)
	}
	return last.Print(os.Stdout)
}
