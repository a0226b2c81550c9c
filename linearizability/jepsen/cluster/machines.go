package cluster

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// Virtual is the capability of a cluster on simulated machines. The harness can cut their power, and observe their
// steps. A step is a log message of a node, or the creation, renaming or removal of a file.
const Virtual Capability = "virtual"

const needsVirtual = "needs virtual time: see jepsen search"

// virtualLinks implements links for simulated machines. The latency between zones does not apply to clients.
type virtualLinks struct{ cluster *Cluster }

// stepTimeout limits the wait for a rare step.
const stepTimeout = 8 * time.Second

// addMachines creates a simulated machine for each node, and returns the addresses of the nodes.
func (c *Cluster) addMachines(nodes int) (addresses []string) {
	for i := range nodes {
		m := c.Config.World.AddMachine(fmt.Sprint("node", i+1), netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		c.Machines, addresses = append(c.Machines, m), append(addresses, net.JoinHostPort(m.IP.String(), nodePort))
	}
	c.links = virtualLinks{c}
	c.countSteps()
	c.detectFalseFailures()
	c.auditLeases()
	c.recordSignals()
	for from := range nodes {
		for to := range nodes {
			_ = c.Unshape(from, to) // sets the latency, and never fails
		}
	}
	return addresses
}

func (v virtualLinks) link(from, to int) *virtual.Link {
	machine := func(i int) *virtual.Machine {
		if i == Clients {
			return v.cluster.Config.World.Home()
		}
		return v.cluster.Machines[i]
	}
	return machine(from).LinkTo(machine(to))
}

// Cut implements links.
func (v virtualLinks) Cut(from, to int) error {
	v.link(from, to).Cut = true
	return nil
}

// Mend implements links.
func (v virtualLinks) Mend(from, to int) error {
	v.link(from, to).Cut = false
	return nil
}

// Shape implements links.
func (v virtualLinks) Shape(from, to int, rule LinkRule) error {
	if from != Clients && to != Clients && v.cluster.Zone(from) != v.cluster.Zone(to) {
		rule.Delay += v.cluster.RoundTrip / 2
	}
	l := v.link(from, to)
	l.Delay, l.Jitter, l.Loss, l.BytesPerSecond = rule.Delay, rule.Jitter, rule.Loss, rule.BytesPerSecond
	return nil
}

// Unshape implements links.
func (v virtualLinks) Unshape(from, to int) error { return v.Shape(from, to, LinkRule{}) }

// LosePower cuts the power of a node's machine, and waits until its processes have ended.
func (c *Cluster) LosePower(i int) error {
	n := c.allNodes()[i]
	n.ExpectExit()
	n.Database().ExpectExit()
	c.Machines[i].LosePower()
	return n.End(syscall.SIGKILL)
}

// AwaitRareStep waits until a node logs a message or changes a directory, and returns that node. It favors rare steps:
// a step that has occurred n times in this run is chosen with probability 1/(2+n/2). It returns nil after stepTimeout.
func (c *Cluster) AwaitRareStep(ctx context.Context, r *base.Rand) *Node {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	// While the cluster forms, all steps are rare, and an early step would always win. Skip a random number of messages
	// instead.
	if c.Forming.Load() {
		left := r.Int63n(formationMessages * int64(c.Len()))
		return c.AwaitStep(ctx, func(e virtual.Event) bool {
			if e.Output != "" {
				left--
			}
			return left < 0
		})
	}
	return c.AwaitStep(ctx, func(e virtual.Event) bool { return r.Int63n(int64(2+c.steps[StepName(e)]/2)) == 0 })
}

// AwaitStep returns the first node that makes a step for which matches returns true, or nil if ctx ends first. matches
// must neither block nor take a lock.
func (c *Cluster) AwaitStep(ctx context.Context, matches func(virtual.Event) bool) (chosen *Node) {
	found, waiting := make(chan struct{}), true
	c.Config.World.Observe(func(e virtual.Event) bool {
		if i := slices.Index(c.Machines[:c.Len()], e.Machine); waiting && i >= 0 && matches(e) {
			chosen, waiting = c.Nodes[i], false
			close(found)
		}
		return waiting
	})
	select {
	case <-found:
	case <-ctx.Done():
	}
	waiting = false
	return chosen
}

// countSteps counts the steps of the nodes from now on.
func (c *Cluster) countSteps() {
	c.steps = make(map[string]int)
	c.Config.World.Observe(func(e virtual.Event) bool {
		if e.Machine != c.Config.World.Home() {
			c.steps[StepName(e)]++
		}
		return true
	})
}

// StepName returns the message of a log line, or the name of a file without its digits.
func StepName(e virtual.Event) string {
	if e.File != "" {
		return "file " + strings.Trim(e.File, "0123456789")
	}
	_, message, _ := strings.Cut(e.Output, " msg=")
	end := " "
	if strings.HasPrefix(message, `"`) {
		message, end = message[1:], `"`
	}
	message, _, _ = strings.Cut(message, end)
	return message
}
