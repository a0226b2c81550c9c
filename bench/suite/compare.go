package suite

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
)

// blockPause precedes each block, so that the servers of the previous one can become idle.
const blockPause = 300 * time.Millisecond

// Comparison measures each subject in each case, once per round. The report names both with fmt.Sprint.
type Comparison[Case, Subject any] struct {
	Title    string
	Cases    []Case
	Subjects []Subject
	Baseline int // the index of the subject that is the divisor of all ratios
	// Measure runs one block.
	Measure func(Case, Subject, *report.Block) error
}

// step is a planned block. Its fields are indexes.
type step struct{ round, caseIndex, subject int }

// Run runs all blocks, and adds a table to the report.
func (c Comparison[Case, Subject]) Run(ctx context.Context, env *Env) error {
	table := env.NewTable(c.Title, fmt.Sprint(c.Subjects[c.Baseline]))
	table.Cases, table.Subjects = names(c.Cases), names(c.Subjects)
	steps := plan(env.Rounds, len(c.Cases), len(c.Subjects), env.Seed)
	for i, s := range steps {
		if err := load.Sleep(ctx, blockPause); err != nil {
			return err
		}
		block := table.NewBlock(table.Cases[s.caseIndex], table.Subjects[s.subject])
		var profiling errgroup.Group
		if s.round == env.Rounds-1 && env.profileDir != "" {
			profiling.Go(func() error { return env.saveProfiles(ctx, c.Subjects[s.subject], block) })
		}
		err := c.Measure(c.Cases[s.caseIndex], c.Subjects[s.subject], block)
		if err := errors.Join(err, profiling.Wait()); err != nil {
			return fmt.Errorf("%s: %s: %w", block.Subject, block.Case, err)
		}
		log.Printf("[%d/%d] %s", i+1, len(steps), block)
	}
	return nil
}

func names[T any](values []T) (texts []string) {
	for _, value := range values {
		texts = append(texts, fmt.Sprint(value))
	}
	return texts
}

// plan orders the blocks. Each round visits the cases in random order. The subjects of a case run in direct succession,
// and in the reverse order of the previous round, so that a drift of the machine's speed favors none of them.
func plan(rounds, cases, subjects int, seed uint64) (steps []step) {
	random := rand.New(rand.NewPCG(seed, 0))
	orders := make([][]int, cases)
	for i := range orders {
		orders[i] = random.Perm(subjects)
	}
	for round := range rounds {
		for _, caseIndex := range random.Perm(cases) {
			for _, subject := range orders[caseIndex] {
				steps = append(steps, step{round, caseIndex, subject})
			}
			slices.Reverse(orders[caseIndex])
		}
	}
	return steps
}

// saveProfiles profiles the subject of a block if it is a cluster, and otherwise the suite's only cluster.
func (e *Env) saveProfiles(ctx context.Context, subject any, block *report.Block) error {
	c, ok := subject.(*Cluster)
	if !ok {
		c = e.clusters[0]
	}
	if err := errors.Join(os.MkdirAll(e.profileDir, 0o755), load.Sleep(ctx, e.Warmup())); err != nil {
		return err
	}
	name := strings.NewReplacer(", ", "-", " ", "-", "/", "-").Replace(block.Case + " " + block.Subject)
	return c.SaveProfiles(ctx, e.Length, filepath.Join(e.profileDir, name))
}
