package cluster

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/splitprobe"
)

// DrawStep favors the steps next to the commit. A storage without data gets no Cut.
func (s Splits) DrawStep(r *base.Rand) splitprobe.Step {
	steps := []splitprobe.Step{
		splitprobe.AtPrepare, splitprobe.BeforeYield, splitprobe.AfterYield, splitprobe.AfterYield,
		splitprobe.BeforeLead, splitprobe.AfterLead,
	}
	if !s.Owners {
		steps = append(steps, splitprobe.BeforeCut, splitprobe.BeforeCut, splitprobe.AfterCut)
	}
	return OneOf(r, steps...)
}

// SetStorageFault replaces the fault that the probes of some nodes inject.
func SetStorageFault(nodes []*Node, f splitprobe.Fault) (err error) {
	for _, n := range nodes {
		err = errors.Join(err, f.Write(n.faultFile()))
	}
	return err
}

// InjectAndAwait gives the storages of some nodes a fault. It returns the first node on which the fault affects a call,
// or nil after stepTimeout.
func (t *Cutter) InjectAndAwait(ctx context.Context, nodes []*Node, f splitprobe.Fault) (hit *Node, err error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	// Give automatic cuts a head start, before the operators help.
	defer t.awaited.Store(false)
	defer time.AfterFunc(stepTimeout/2, func() { t.awaited.Store(true) }).Stop()
	before := map[*Node]int{}
	t.withJournal(func(j *splitprobe.Journal) {
		for _, n := range nodes {
			before[n] = j.Disturbed(n.Name)
		}
	})
	for err = SetStorageFault(nodes, f); err == nil && hit == nil && Sleep(ctx, PauseRefused); {
		t.withJournal(func(j *splitprobe.Journal) {
			if i := slices.IndexFunc(nodes, func(n *Node) bool { return j.Disturbed(n.Name) > before[n] }); i >= 0 {
				hit = nodes[i]
				t.counts.Hits++
			}
		})
	}
	return hit, err
}
