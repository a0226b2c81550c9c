package nemesis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// diskNemeses inject disk faults through the Faults service, which requires --unsafe-testing. A node must stop after a
// disk error. The heal restarts it.
func diskNemeses() []Nemesis {
	row := func(name, about string, choose chooseNodes, d *nodepb.Disk) Nemesis {
		return Nemesis{
			Name:  name,
			Class: diskClass,
			About: about,
			Begin: nodeFaults(choose, func(*base.Rand) (*nodepb.SetFaultsRequest, string) {
				return &nodepb.SetFaultsRequest{Disk: d}, fmt.Sprint(d)
			}),
		}
	}
	return []Nemesis{
		row("disk-stall", "a node's disk syncs hang", anyNode, &nodepb.Disk{StallSyncs: true}),
		row("disk-stall-leader", "the leader's disk syncs hang", leader, &nodepb.Disk{StallSyncs: true}),
		row("disk-slow", "each write and sync of a node takes 30 ms longer",
			anyNode, &nodepb.Disk{SlowMicros: 30_000}),
		row("disk-slow-all", "each write and sync of every node takes 5 ms longer",
			everyNode, &nodepb.Disk{SlowMicros: 5_000}),
		row("disk-error-sync", "the syncs of the leader fail: it must stop", leader, &nodepb.Disk{FailSyncs: true}),
		row("disk-error-write", "the leader's disk writes fail: it must stop", leader, &nodepb.Disk{FailWrites: true}),
		row("disk-full", "a node's disk is full: it must stop", anyNode, &nodepb.Disk{Full: true}),
	}
}

// clockNemeses change the clocks of nodes through the Faults service.
func clockNemeses() []Nemesis {
	row := func(name, about string, choose chooseNodes, draw func(r *base.Rand) *nodepb.Clock) Nemesis {
		return Nemesis{
			Name:  name,
			Class: clockClass,
			About: about,
			Begin: nodeFaults(choose, func(r *base.Rand) (*nodepb.SetFaultsRequest, string) {
				c := draw(r)
				return &nodepb.SetFaultsRequest{Clock: c}, fmt.Sprint(c)
			}),
		}
	}
	step := func(least, most time.Duration) func(r *base.Rand) *nodepb.Clock {
		return func(r *base.Rand) *nodepb.Clock {
			d := int64(least) + r.Int63n(int64(most-least))
			if r.Int63n(2) == 0 {
				d = -d
			}
			return &nodepb.Clock{StepNanos: d}
		}
	}
	drift := func(r *base.Rand) *nodepb.Clock { return &nodepb.Clock{DriftMillionths: r.Int63n(100_000) - 50_000} }
	hours := row("clock-step-hours", "a node's wall clock jumps by up to two days",
		anyNode, step(time.Hour, 48*time.Hour))
	// The clock stays wrong, which would affect all later stages of a long run.
	hours.Needs = []cluster.Capability{cluster.Virtual}
	return []Nemesis{
		row("clock-step", "a node's wall clock jumps by 10 ms to 3 s", anyNode,
			step(10*time.Millisecond, 3*time.Second)),
		row("clock-step-leader", "the leader's wall clock jumps by 10 ms to 3 s",
			leader, step(10*time.Millisecond, 3*time.Second)),
		row("clock-step-far", "a node's wall clock jumps by up to ten minutes",
			anyNode, step(time.Minute, 10*time.Minute)),
		hours,
		row("clock-drift", "every clock runs up to 5 % fast or slow, the most that leases tolerate", everyNode, drift),
		row("clock-freeze", "the leader's wall clock stops", leader, func(*base.Rand) *nodepb.Clock {
			return &nodepb.Clock{Frozen: true}
		}),
	}
}

// nodeFaults returns a nemesis that injects faults at the chosen nodes. The heal removes them, and restarts nodes that
// have stopped.
func nodeFaults(choose chooseNodes, draw func(*base.Rand) (*nodepb.SetFaultsRequest, string)) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		req, what := draw(r)
		heal := func(ctx context.Context) (err error) {
			for _, i := range chosen {
				if e := c.SetFaults(ctx, i, &nodepb.SetFaultsRequest{}); e != nil || cluster.EndsNode(req.GetDisk()) {
					// The node has stopped, is about to, or does not respond. A new process starts without faults.
					err = errors.Join(err, c.Kill(i), c.Restart(ctx, i))
				}
			}
			return err
		}
		for _, i := range chosen {
			// Another nemesis may have stopped the node, and a disk fault may stop it before it has responded.
			e := c.SetFaults(ctx, i, req)
			if stopped := cluster.EndsNode(req.GetDisk()) &&
				status.Code(e) == codes.Unavailable; c.IsOnlyNemesis() && !stopped {
				err = errors.Join(err, e)
			}
		}
		return c.Names(chosen) + ": " + what, heal, err
	}
}
