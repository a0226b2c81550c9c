package jepsen

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/splitprobe"
)

// AtCuts aim at the steps of a split or a merge, which are too short for random faults to hit often.
func AtCuts() []Nemesis {
	row := func(name, class, about string, begin BeginFunc, needs ...Capability) Nemesis {
		return Nemesis{Name: name, Class: class, About: about, Needs: append(needs, Cuts), Begin: begin}
	}
	killOneProcess := func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		return disturb("killed one process of", atCutStep, func(n *Node) error {
			return OneOf(r, n, n.Database()).EndProcess(syscall.SIGKILL)
		})(ctx, c, r)
	}
	return []Nemesis{
		row("kill-at-cut", killClass, "kills a node at a step of a split or merge", thenRelease(kill(atCutStep))),
		row("kill-process-at-cut", killClass, "kills either a node or its database at such a step",
			thenRelease(killOneProcess), Agents),
		row("kill-all-at-cut", killClass, "kills all nodes at such a step", thenRelease(kill(allAtCutStep))),
		row("power-at-cut", powerLossClass, "a machine loses power at such a step",
			thenRelease(cutPower(atCutStep)), Virtual),
		row("power-all-at-cut", powerLossClass, "all machines lose power at such a step",
			thenRelease(cutPower(allAtCutStep)), Virtual),
		row("pause-at-cut", pauseClass, "pauses a node at such a step", thenRelease(pauseNodes(atCutStep))),
		row("isolate-at-cut", partitionClass, "isolates a node at such a step",
			thenRelease(cut(isolated(atCutStep))), Namespaces),
		row("disk-stall-at-cut", diskClass, "a machine's disk stalls at such a step",
			thenRelease(stallDisk(atCutStep)), Virtual),
		row("storage-fails", storageClass, "some storages fail at such a step, or propose invalid keys",
			disturbStorages(false /* hang */)),
		row("storage-hangs", storageClass, "some storages hang at such a step", disturbStorages(true /* hang */)),
	}
}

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

// StorageNodes returns the nodes that run the database in a random order, without the spare node.
func (c *Cluster) StorageNodes(r *base.Rand) []*Node {
	return slices.DeleteFunc(Sample(r, c.Nodes, int64(c.Len())), func(n *Node) bool { return n.Endpoint == "" })
}

// atCutStep holds a cut at a random step, and usually chooses the node that has reached this step. In half of the cases
// it lets the cut continue for a moment, to reach the steps within Cairn. Its nemesis must be wrapped in thenRelease.
func atCutStep(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	nodes := c.StorageNodes(r)
	hit, err := c.Cutter.InjectAndAwait(ctx, nodes, splitprobe.Fault{Step: c.Cutter.DrawStep(r), Hang: true})
	if OneIn(r, 2) {
		err = errors.Join(err, SetStorageFault(nodes, splitprobe.Fault{}))
		Sleep(ctx, time.Duration(r.Int63n(int64(c.RoundTrip+5*time.Millisecond<<r.Int63n(4)))))
	}
	if hit == nil || OneIn(r, 4) {
		hit = OneOf(r, c.Nodes...)
	}
	return []int{hit.Index}, err
}

func allAtCutStep(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	_, err := atCutStep(ctx, c, r)
	return DrawNodes(c, r, c.Len()), err
}

// thenRelease lets the cut that atCutStep holds continue, once the fault is in place.
func thenRelease(begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		what, heal, err := begin(ctx, c, r)
		return what, heal, errors.Join(err, SetStorageFault(c.Nodes, splitprobe.Fault{}))
	}
}

func disturbStorages(hang bool) BeginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		nodes, fault := c.StorageNodes(r), splitprobe.Fault{Step: c.Cutter.DrawStep(r), Hang: hang}
		if OneIn(r, 8) {
			fault.Step = splitprobe.AtSplitKey
		}
		switch fault.Step {
		case splitprobe.AtPrepare, splitprobe.BeforeCut, splitprobe.AfterCut: // only a leader reaches the other steps
			nodes = nodes[:OneOf(r, 1, 2, len(nodes))]
		}
		var indexes []int
		for _, n := range nodes {
			indexes = append(indexes, n.Index)
		}
		_, err := c.Cutter.InjectAndAwait(ctx, nodes, fault)
		heal := func(context.Context) error { return SetStorageFault(nodes, splitprobe.Fault{}) }
		return fmt.Sprintf("the storages of %s have the fault %+v", c.Names(indexes), fault), heal, err
	}
}
