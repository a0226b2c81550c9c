package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/linearizability/virtual"
)

// This file checks two properties. cairn status must report a problem during a lasting fault, and none after the
// recovery. And a cluster without faults and clients must become idle.

// Problems returns the problems that cairn status reports at a node.
func (c *Cluster) Problems(ctx context.Context, n *Node) (causes []string, err error) {
	out, err := c.RunCLIAt(ctx, n, "status -o json")
	if err != nil {
		return nil, err
	}
	var status struct{ Problems []struct{ Cause string } }
	err = json.Unmarshal([]byte(out), &status)
	for _, p := range status.Problems {
		causes = append(causes, p.Cause)
	}
	return causes, err
}

// noProblem checks that no node reports a problem.
func (c *Cluster) noProblem(ctx context.Context) error {
	if c.Machines == nil { // real nodes that share a busy machine may be slow, and are right to report that
		return nil
	}
	for _, n := range c.Nodes {
		causes, err := c.Problems(ctx, n)
		if err != nil {
			return err
		}
		causes = slices.DeleteFunc(causes, func(cause string) bool {
			// Ignore this problem: it describes the last few minutes, during which faults were injected.
			if strings.Contains(cause, "has lost its leaders") {
				return true
			}
			if strings.Contains(cause, "ahead of the time") {
				return c.clockFaults.Load() || c.ClocksWereWrong.Load()
			}
			return c.clockFaults.Load() && strings.Contains(cause, "the clock of")
		})
		c.dropFailedCreations(ctx, n, causes)
		if len(causes) > 0 {
			Sleep(ctx, time.Second) // poll less often, because each poll starts a process
			return fmt.Errorf("%s reports: %s", n.Name, strings.Join(causes, "; "))
		}
	}
	return nil
}

// detectFalseFailures records a violation if a node is declared failed although its process started after the last
// fault and has served since.
func (c *Cluster) detectFalseFailures() {
	// For each machine, these hold the value of FaultFreeSince at the start of its process. served is 0 until the
	// process serves.
	started, served := make(map[*virtual.Machine]int64), make(map[*virtual.Machine]int64)
	c.Config.World.Observe(func(e virtual.Event) bool {
		switch calm, m := c.FaultFreeSince.Load(), e.Machine; StepName(e) {
		case "node started":
			started[m], served[m] = calm, 0
		case "node is serving":
			served[m] = started[m]
		case "node stopped serving":
			if calm != 0 && served[m] == calm && strings.Contains(e.Output, "declared failed") {
				// An observer must not lock.
				go c.RecordViolation("no failure without a fault", "%s: %s", m.Name, e.Output)
			}
		}
		return true
	})
}

// LastingFault is the time after which every node must report a fault that stops a node or a link.
const LastingFault = 15 * time.Second

const (
	// quietWindow is the time without a change after which a cluster is idle.
	quietWindow = 20 * time.Second
	// quietTimeout limits the wait for such a window. The balancer may still have moves to make.
	quietTimeout = 5 * time.Minute
)

// AwaitQuiet waits for a window in which no range changes its replicas or its leader, and no node logs anything.
func (c *Cluster) AwaitQuiet(ctx context.Context) error {
	ctx, cancel := c.WithTimeout(ctx, quietTimeout)
	defer cancel()
	before, err := c.activity(ctx)
	for changed := []string(nil); err == nil; {
		if !Sleep(ctx, quietWindow) {
			return fmt.Errorf("after %s without clients and faults, these still change: %q",
				c.ScaleTimeout(quietTimeout), changed)
		}
		var after map[string]uint64
		after, err = c.activity(context.WithoutCancel(ctx))
		changed = slices.Sorted(maps.Keys(after))
		changed = slices.DeleteFunc(changed, func(k string) bool { return after[k] == before[k] })
		before = after
		if len(changed) == 0 {
			break
		}
	}
	return err
}

// activity returns counters that stand still while the cluster is idle.
func (c *Cluster) activity(ctx context.Context) (map[string]uint64, error) {
	st, err := c.Status(ctx, 0 /* node */)
	counters := make(map[string]uint64)
	for _, r := range st.GetRanges() {
		counters[fmt.Sprint("generation of r", r.Descriptor_.GetRangeId())] = r.Descriptor_.GetGeneration()
		counters[fmt.Sprint("term of r", r.Descriptor_.GetRangeId())] = r.Term
	}
	for name, count := range c.steps {
		if !strings.HasPrefix(name, "file ") {
			counters["log message "+name] = uint64(count)
		}
	}
	return counters, err
}

// StopAll stops all nodes gracefully. In virtual time, that shows whether they leak goroutines.
func (c *Cluster) StopAll() (err error) {
	for _, n := range c.allNodes() {
		err = errors.Join(err, n.Stop())
	}
	return err
}

// dropFailedCreations follows the advice of the status about the keyspaces in FailedCreations.
func (c *Cluster) dropFailedCreations(ctx context.Context, n *Node, causes []string) {
	for _, cause := range causes {
		name := strings.TrimSuffix(strings.TrimPrefix(cause, "the creation of "), " has not finished")
		if _, failed := c.FailedCreations.Load(name); failed {
			_, _ = c.RunCLIAt(ctx, n, "keyspace drop %[1]s --yes-delete-all-of %[1]s", name) // the next poll repeats it
		}
	}
}
