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

// cutNemeses aim at the steps of a split or a merge, which are too short for random faults to hit often.
func cutNemeses() []Nemesis {
	row := func(name, class, about string, begin beginFunc, needs ...Capability) Nemesis {
		return Nemesis{Name: name, Class: class, About: about, Needs: append(needs, Cuts), Begin: begin}
	}
	killOneProcess := func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		return disturb("killed one process of", atCutStep, func(n *Node) error {
			return oneOf(r, n, n.database()).endProcess(syscall.SIGKILL)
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

// drawStep favors the steps next to the commit. A storage without data gets no Cut.
func (s Splits) drawStep(r *base.Rand) splitprobe.Step {
	steps := []splitprobe.Step{
		splitprobe.AtPrepare, splitprobe.BeforeYield, splitprobe.AfterYield, splitprobe.AfterYield,
		splitprobe.BeforeLead, splitprobe.AfterLead,
	}
	if !s.Owners {
		steps = append(steps, splitprobe.BeforeCut, splitprobe.BeforeCut, splitprobe.AfterCut)
	}
	return oneOf(r, steps...)
}

func setStorageFault(nodes []*Node, f splitprobe.Fault) (err error) {
	for _, n := range nodes {
		err = errors.Join(err, f.Write(n.faultFile()))
	}
	return err
}

// injectAndAwait gives the storages of some nodes a fault. It returns the first node on which the fault affects a call,
// or nil after stepTimeout.
func (t *cutter) injectAndAwait(ctx context.Context, nodes []*Node, f splitprobe.Fault) (hit *Node, err error) {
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
	for err = setStorageFault(nodes, f); err == nil && hit == nil && sleep(ctx, pauseRefused); {
		t.withJournal(func(j *splitprobe.Journal) {
			if i := slices.IndexFunc(nodes, func(n *Node) bool { return j.Disturbed(n.Name) > before[n] }); i >= 0 {
				hit = nodes[i]
				t.counts.Hits++
			}
		})
	}
	return hit, err
}

// storageNodes returns the nodes that run the database in a random order, without the spare node.
func (c *Cluster) storageNodes(r *base.Rand) []*Node {
	return slices.DeleteFunc(sample(r, c.Nodes, int64(c.Len())), func(n *Node) bool { return n.endpoint == "" })
}

// atCutStep holds a cut at a random step, and usually chooses the node that has reached this step. In half of the cases
// it lets the cut continue for a moment, to reach the steps within Cairn. Its nemesis must be wrapped in thenRelease.
func atCutStep(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	nodes := c.storageNodes(r)
	hit, err := c.cutter.injectAndAwait(ctx, nodes, splitprobe.Fault{Step: c.cutter.drawStep(r), Hang: true})
	if oneIn(r, 2) {
		err = errors.Join(err, setStorageFault(nodes, splitprobe.Fault{}))
		sleep(ctx, time.Duration(r.Int63n(int64(c.roundTrip+5*time.Millisecond<<r.Int63n(4)))))
	}
	if hit == nil || oneIn(r, 4) {
		hit = oneOf(r, c.Nodes...)
	}
	return []int{hit.Index}, err
}

func allAtCutStep(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	_, err := atCutStep(ctx, c, r)
	return drawNodes(c, r, c.Len()), err
}

// thenRelease lets the cut that atCutStep holds continue, once the fault is in place.
func thenRelease(begin beginFunc) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		what, heal, err := begin(ctx, c, r)
		return what, heal, errors.Join(err, setStorageFault(c.Nodes, splitprobe.Fault{}))
	}
}

func disturbStorages(hang bool) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		nodes, fault := c.storageNodes(r), splitprobe.Fault{Step: c.cutter.drawStep(r), Hang: hang}
		if oneIn(r, 8) {
			fault.Step = splitprobe.AtSplitKey
		}
		switch fault.Step {
		case splitprobe.AtPrepare, splitprobe.BeforeCut, splitprobe.AfterCut: // only a leader reaches the other steps
			nodes = nodes[:oneOf(r, 1, 2, len(nodes))]
		}
		var indexes []int
		for _, n := range nodes {
			indexes = append(indexes, n.Index)
		}
		_, err := c.cutter.injectAndAwait(ctx, nodes, fault)
		heal := func(context.Context) error { return setStorageFault(nodes, splitprobe.Fault{}) }
		return fmt.Sprintf("the storages of %s have the fault %+v", c.names(indexes), fault), heal, err
	}
}
