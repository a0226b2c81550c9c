package nemesis

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/splitprobe"
)

// AtCuts aim at the steps of a split or a merge, which are too short for random faults to hit often.
func AtCuts() []Nemesis {
	row := func(name, class, about string, begin BeginFunc, needs ...cluster.Capability) Nemesis {
		return Nemesis{Name: name, Class: class, About: about, Needs: append(needs, cluster.Cuts), Begin: begin}
	}
	killOneProcess := func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		return disturb("killed one process of", atCutStep, func(n *cluster.Node) error {
			return cluster.OneOf(r, n, n.Database()).EndProcess(syscall.SIGKILL)
		})(ctx, c, r)
	}
	return []Nemesis{
		row("kill-at-cut", killClass, "kills a node at a step of a split or merge", thenRelease(kill(atCutStep))),
		row("kill-process-at-cut", killClass, "kills either a node or its database at such a step",
			thenRelease(killOneProcess), cluster.Agents),
		row("kill-all-at-cut", killClass, "kills all nodes at such a step", thenRelease(kill(allAtCutStep))),
		row("power-at-cut", powerLossClass, "a machine loses power at such a step",
			thenRelease(cutPower(atCutStep)), cluster.Virtual),
		row("power-all-at-cut", powerLossClass, "all machines lose power at such a step",
			thenRelease(cutPower(allAtCutStep)), cluster.Virtual),
		row("pause-at-cut", pauseClass, "pauses a node at such a step", thenRelease(pauseNodes(atCutStep))),
		row("isolate-at-cut", partitionClass, "isolates a node at such a step",
			thenRelease(cut(isolated(atCutStep))), cluster.Namespaces),
		row("disk-stall-at-cut", diskClass, "a machine's disk stalls at such a step",
			thenRelease(stallDisk(atCutStep)), cluster.Virtual),
		row("storage-fails", storageClass, "some storages fail at such a step, or propose invalid keys",
			disturbStorages(false /* hang */)),
		row("storage-hangs", storageClass, "some storages hang at such a step", disturbStorages(true /* hang */)),
	}
}

// atCutStep holds a cut at a random step, and usually chooses the node that has reached this step. In half of the cases
// it lets the cut continue for a moment, to reach the steps within Cairn. Its nemesis must be wrapped in thenRelease.
func atCutStep(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	nodes := c.StorageNodes(r)
	hit, err := c.Cutter.InjectAndAwait(ctx, nodes, splitprobe.Fault{Step: c.Cutter.DrawStep(r), Hang: true})
	if cluster.OneIn(r, 2) {
		err = errors.Join(err, cluster.SetStorageFault(nodes, splitprobe.Fault{}))
		cluster.Sleep(ctx, time.Duration(r.Int63n(int64(c.RoundTrip+5*time.Millisecond<<r.Int63n(4)))))
	}
	if hit == nil || cluster.OneIn(r, 4) {
		hit = cluster.OneOf(r, c.Nodes...)
	}
	return []int{hit.Index}, err
}

func allAtCutStep(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	_, err := atCutStep(ctx, c, r)
	return cluster.DrawNodes(c, r, c.Len()), err
}

// thenRelease lets the cut that atCutStep holds continue, once the fault is in place.
func thenRelease(begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		what, heal, err := begin(ctx, c, r)
		return what, heal, errors.Join(err, cluster.SetStorageFault(c.Nodes, splitprobe.Fault{}))
	}
}

func disturbStorages(hang bool) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		nodes, fault := c.StorageNodes(r), splitprobe.Fault{Step: c.Cutter.DrawStep(r), Hang: hang}
		if cluster.OneIn(r, 8) {
			fault.Step = splitprobe.AtSplitKey
		}
		switch fault.Step {
		case splitprobe.AtPrepare, splitprobe.BeforeCut, splitprobe.AfterCut: // only a leader reaches the other steps
			nodes = nodes[:cluster.OneOf(r, 1, 2, len(nodes))]
		}
		var indexes []int
		for _, n := range nodes {
			indexes = append(indexes, n.Index)
		}
		_, err := c.Cutter.InjectAndAwait(ctx, nodes, fault)
		heal := func(context.Context) error { return cluster.SetStorageFault(nodes, splitprobe.Fault{}) }
		return fmt.Sprintf("the storages of %s have the fault %+v", c.Names(indexes), fault), heal, err
	}
}

// withoutCuts wraps a nemesis that needs the shards to stay as they are, from its start until its heal.
func withoutCuts(begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		if !c.Config.Splits.CutsDatabase() {
			return begin(ctx, c, r)
		}
		resume, nodes := c.Cutter.PauseOperators(), c.DatabaseNodes()
		err := cluster.SetStorageFault(nodes, splitprobe.Fault{Step: splitprobe.AtPrepare})
		// A cut that has started may still move replicas, or commit.
		cluster.Sleep(ctx, c.ScaleTimeout(cluster.ChangeTimeout))
		what, heal := "", HealFunc(nil)
		if err = errors.Join(err, c.WaitReplicated(ctx)); err == nil {
			what, heal, err = begin(ctx, c, r)
		}
		return what, func(ctx context.Context) (err error) {
			defer resume()
			if heal != nil {
				err = heal(ctx)
			}
			return errors.Join(err, cluster.SetStorageFault(nodes, splitprobe.Fault{}))
		}, err
	}
}
