// Command mutants replays the planted bugs of linearizability/mutants, and fails if the tests no longer find one. It
// must run in the source tree.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"runtime"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/linearizability/instrument"
	"github.com/cairndb/cairn/linearizability/mutants"
)

// options are the flags.
type options struct {
	name    regexp.Regexp
	finder  string
	limit   time.Duration
	first   uint64
	workers int
	record  bool
}

func main() {
	var o options
	flag.TextVar(&o.name, "name", regexp.MustCompile(""), "replay only the bugs whose names match this `regexp`")
	flag.StringVar(&o.finder, "finder", "", "replay only the bugs of this finder: test, sim or virtual")
	flag.DurationVar(&o.limit, "limit", 5*time.Minute,
		"time for each bug, without builds: CPU time of a search, or real time of a test")
	flag.Uint64Var(&o.first, "first", 1, "the `seed` at which a search continues after the seeds in the patch")
	flag.IntVar(&o.workers, "workers", runtime.NumCPU(), "number of bugs that are replayed at a time")
	flag.BoolVar(&o.record, "record", false, "write the seed that finds a bug into its patch")
	flag.Parse()
	if flag.NArg() > 0 || o.workers < 1 {
		flag.Usage()
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, o options) error {
	root, err := mutants.Root()
	if err != nil {
		return err
	}
	all, err := mutants.Load(root)
	if err != nil {
		return err
	}
	chosen := slices.DeleteFunc(slices.Clone(all), func(m *mutants.Mutant) bool {
		return !o.name.MatchString(m.Name) || o.finder != "" && o.finder != finderOf(m)
	})
	if len(chosen) == 0 {
		return errors.New("no planted bug matches --name and --finder")
	}
	// The programs contain the other bugs too, so that neither Go's build cache nor a seed depends on the selection.
	b, err := newBuilder(root, all)
	if err != nil {
		return err
	}
	defer b.close()
	product, err := instrument.Rewrite(root, nil /* changed */)
	if err != nil {
		return err
	}
	r := &replay{options: o, root: root, product: product, builder: b}
	return r.run(ctx, os.Stdout, chosen)
}
