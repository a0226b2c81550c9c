// Package loops compares Cairn's Raft loops with dragonboat, without servers or a network.
package loops

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"github.com/lni/dragonboat/v4/logger"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/proc"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	nodeCount   = 3
	clientCount = 512
)

// library runs three nodes in this process. Each node has a replica of every group. Both are numbered from 0.
type library interface {
	// start starts the nodes. The caller must call close even after an error.
	start(dir string, groups int) error
	// moveLeader reports whether the group's preferredLeader leads it, and requests a transfer if not.
	moveLeader(group int) bool
	// propose returns after the group's leader has committed and applied the entry.
	propose(ctx context.Context, group int, entry []byte) error
	close() error
}

func preferredLeader(group int) int { return group % nodeCount }

// Suite returns the suite.
func Suite() suite.Suite {
	var groupCounts []int
	var entries load.Dataset
	return suite.Suite{
		Name:    "loops",
		Summary: "Cairn's Raft loops alone, compared with dragonboat (2 minutes)",
		Method: `
Three nodes and 512 clients run in this process. The clients propose at the leaders, which are spread evenly.
Messages are encoded and passed in memory, every log is synced, and neither state machine does any work.`,
		Rounds: 3,
		Length: 3 * time.Second,
		Quick:  "--groups=1,6 --rounds=1 --length=1s",
		Flags: func(f *pflag.FlagSet) {
			f.IntSliceVar(&groupCounts, "groups", []int{1, 48}, "numbers of Raft groups")
			f.IntVar(&entries.ValueBytes, "entry-bytes", 128, "size of an entry")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			logger.SetLoggerFactory(func(string) logger.ILogger { return errorLogger{} })
			return suite.Comparison[int, string]{
				Title:    "Proposals, by number of groups",
				Cases:    groupCounts,
				Subjects: []string{suite.Cairn, "dragonboat"},
				Baseline: 1,
				Measure: func(groups int, subject string, out *report.Block) error {
					if subject == suite.Cairn {
						return measure(ctx, env, &cairnNodes{}, groups, entries, out)
					}
					return measure(ctx, env, &dragonboatNodes{}, groups, entries, out)
				},
			}.Run(ctx, env)
		},
	}
}

func measure(
	ctx context.Context, env *suite.Env, nodes library, groups int, entries load.Dataset, out *report.Block,
) (err error) {
	// The heap of the previous block must not affect this block. It takes two collections to empty a sync.Pool.
	runtime.GC()
	runtime.GC()
	dir := filepath.Join(env.Dir, "nodes")
	defer func() { err = errors.Join(err, nodes.close(), os.RemoveAll(dir)) }()
	if err := nodes.start(dir, groups); err != nil {
		return err
	}
	err = load.Poll(ctx, 200*time.Millisecond, time.Minute, func(context.Context) (err error) {
		for group := range groups {
			if !nodes.moveLeader(group) {
				err = fmt.Errorf("group %d is not led by node %d", group, preferredLeader(group))
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	propose := func(ctx context.Context, r load.Request) error {
		return nodes.propose(ctx, (r.Client+r.Sequence)%groups, entries.Value(r.Random.Int()))
	}
	result, err := env.Loop(clientCount).Run(ctx, propose, proc.OwnCPUSeconds)
	if err != nil {
		return err
	}
	result.Record(out)
	out.Add("CPU µs/op", 1e6*result.CounterRates[0]/result.Rate)
	return nil
}
