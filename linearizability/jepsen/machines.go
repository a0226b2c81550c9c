package jepsen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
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

// addMachines creates a simulated machine for each node, and returns the addresses of the nodes.
func (c *Cluster) addMachines(nodes int) (addresses []string) {
	for i := range nodes {
		m := c.Config.World.AddMachine(fmt.Sprint("node", i+1), netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		c.Machines, addresses = append(c.Machines, m), append(addresses, net.JoinHostPort(m.IP.String(), nodePort))
	}
	c.links = virtualLinks{c}
	c.countSteps()
	c.detectFalseFailures()
	for from := range nodes {
		for to := range nodes {
			_ = c.Unshape(from, to) // sets the latency, and never fails
		}
	}
	return addresses
}

// probePause returns the pause between the calls of a client that probes for outages. The pause is longer in virtual
// time, because each call is expensive to simulate.
func probePause(c *Cluster) time.Duration {
	if c.Machines != nil {
		return 20 * AppPause
	}
	return AppPause
}

// virtualLinks implements links for simulated machines. The latency between zones does not apply to clients.
type virtualLinks struct{ cluster *Cluster }

func (v virtualLinks) link(from, to int) *virtual.Link {
	machine := func(i int) *virtual.Machine {
		if i == Clients {
			return v.cluster.Config.World.Home()
		}
		return v.cluster.Machines[i]
	}
	return machine(from).LinkTo(machine(to))
}

func (v virtualLinks) cut(from, to int) error {
	v.link(from, to).Cut = true
	return nil
}

func (v virtualLinks) mend(from, to int) error {
	v.link(from, to).Cut = false
	return nil
}

func (v virtualLinks) shape(from, to int, rule LinkRule) error {
	if from != Clients && to != Clients && v.cluster.Zone(from) != v.cluster.Zone(to) {
		rule.Delay += v.cluster.RoundTrip / 2
	}
	l := v.link(from, to)
	l.Delay, l.Jitter, l.Loss, l.BytesPerSecond = rule.Delay, rule.Jitter, rule.Loss, rule.BytesPerSecond
	return nil
}

func (v virtualLinks) unshape(from, to int) error { return v.shape(from, to, LinkRule{}) }

// machineNemeses disturb simulated machines. Those named *-at-step strike just when a node does something unusual: see
// AwaitRareStep.
func machineNemeses() []Nemesis {
	row := func(name, class, about string, begin BeginFunc) Nemesis {
		return Nemesis{Name: name, Class: class, About: about, Needs: []Capability{Virtual}, Begin: begin}
	}
	return []Nemesis{
		row("power-one", powerLossClass, "a machine loses its power and its unsynced writes", cutPower(anyNode)),
		row("power-own-leader", powerLossClass, "the leader of one of Cairn's own ranges loses power",
			cutPower(systemLeader)),
		row("power-majority", powerLossClass, "a majority of the machines loses power", cutPower(majority)),
		row("power-all", powerLossClass, "all machines lose power", cutPower(everyNode)),
		row("power-at-step", powerLossClass, "a machine loses power in the middle of a rare step",
			cutPower(atRareStep)),
		row("kill-at-step", killClass, "kills a node in the middle of a rare step", kill(atRareStep)),
		row("pause-at-step", pauseClass, "pauses a node in the middle of a rare step", pauseNodes(atRareStep)),
		row("pause-own-leader", pauseClass, "pauses the leader of one of Cairn's own ranges", pauseNodes(systemLeader)),
		row("starve-one", pauseClass, "a machine is overloaded", starve(anyNode)),
		row("starve-at-step", pauseClass, "a machine is overloaded from the middle of a rare step", starve(atRareStep)),
		row("starve-all", pauseClass, "all machines are overloaded", starve(everyNode)),
		row("isolate-at-step", partitionClass, "isolates a node in the middle of a rare step",
			cut(isolated(atRareStep))),
		row("isolate-own-leader", partitionClass, "isolates the leader of one of Cairn's own ranges",
			cut(isolated(systemLeader))),
		row("reset-connections", oneWayClass, "all connections of a machine break", resetConnections),
		row("firewall-leader", partitionClass,
			"isolates the leader, and resets the connections to it as if it had died",
			firewall),
		row(LateClients, oneWayClass, "connections of clients break, and their last requests arrive late",
			breakLate(false /* fromNodes */)),
		row("late-peers", oneWayClass, "connections between nodes break, and their last messages arrive late",
			breakLate(true /* fromNodes */)),
		row("machine-clock", clockClass, "a machine's clock is wrong by up to two days, until NTP sets it",
			setClocks(anyNode)),
		row(WrongClocks, membershipClass, "all clocks are wrong by up to two days, sometimes by the same amount",
			setClocks(everyNode)),
		row("machine-disk-stall", diskClass, "all syncs of a machine block", stallDisk(anyNode)),
		row("machine-disk-stall-at-step", diskClass,
			"a machine's disk stalls in the middle of a rare step", stallDisk(atRareStep)),
		{
			Name:  "reset-agent",
			Class: oneWayClass,
			About: "a node loses its connection to the database, which does not notice",
			Needs: []Capability{Virtual, Agents},
			Begin: resetAgent,
		},
		{
			Name:  "delete-credentials",
			Class: membershipClass,
			About: "deletes the keys of a running node, and later cuts its power",
			Needs: []Capability{Virtual, Secure},
			Begin: exclusive(deleteCredentials),
		},
		// On a full disk, shardkv ends with a panic, which would end all simulated processes.
		{Name: "machine-disk-full", Class: diskClass, About: "no file of a machine can grow",
			Needs: []Capability{Virtual, NoDatabase}, Begin: fillMachineDisk},
	}
}

// LosePower cuts the power of a node's machine, and waits until its processes have ended.
func (c *Cluster) LosePower(i int) error {
	n := c.allNodes()[i]
	n.ExpectExit()
	n.Database().ExpectExit()
	c.Machines[i].LosePower()
	return n.End(syscall.SIGKILL)
}

func cutPower(choose chooseNodes) BeginFunc {
	restart := func(ctx context.Context, c *Cluster, i int) error { return c.Restart(ctx, i) }
	return applyTo("cut the power of", choose, (*Cluster).LosePower, restart)
}

// onMachines returns a nemesis that calls set with true for each chosen machine, and with false to heal it.
func onMachines(verb string, choose chooseNodes, set func(m *virtual.Machine, faulty bool)) BeginFunc {
	return applyTo(verb, choose, func(c *Cluster, i int) error {
		set(c.Machines[i], true)
		return nil
	}, func(_ context.Context, c *Cluster, i int) error {
		set(c.Machines[i], false)
		return nil
	})
}

func starve(choose chooseNodes) BeginFunc {
	return onMachines("overloaded", choose, func(m *virtual.Machine, faulty bool) {
		longest := time.Duration(0)
		if faulty {
			longest = time.Millisecond << rand.IntN(10)
		}
		m.Starve(longest)
	})
}

func stallDisk(choose chooseNodes) BeginFunc {
	return onMachines("stalled the disk of", choose, (*virtual.Machine).StallDisk)
}

func resetConnections(_ context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	chosen := DrawNodes(c, r, 1)
	c.Machines[chosen[0]].ResetConnections()
	return "reset the connections of " + c.Names(chosen), nil, nil
}

// firewall isolates the leader and resets all connections. The other nodes can then replace the leader at once, as if
// it had died, while the leader still waits for their responses.
func firewall(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	what, heal, err := cut(isolated(leader))(ctx, c, r)
	for _, m := range c.Machines {
		m.ResetConnections()
	}
	return what + ", with resets", heal, err
}

func resetAgent(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	var cut *virtual.Machine
	what, heal, err := disturbOneProcess("reset the connection to the agent of", func(n *Node) error {
		cut = c.Machines[n.Index]
		cut.RefuseUnixConnections(OneIn(r, 2))
		cut.ResetUnixConnections()
		return nil
	})(ctx, c, r)
	return what, func(ctx context.Context) error {
		cut.RefuseUnixConnections(false)
		return heal(ctx)
	}, err
}

// deleteCredentials deletes the TLS files of a running node, and later cuts its power. The node must have rewritten and
// synced the files by then, or it cannot restart.
func deleteCredentials(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	n := OneOf(r, c.Nodes...)
	err := os.RemoveAll(filepath.Join(n.Store, "tls"))
	Sleep(ctx, LastingFault)
	restart := func(ctx context.Context) error { return c.Restart(ctx, n.Index) }
	return "deleted the credentials of " + n.Name, restart, errors.Join(err, c.LosePower(n.Index))
}

// WrongClocks is the name of the nemesis that sets the clocks of all machines.
const WrongClocks = "machine-clocks"

// setClocks returns a nemesis that sets the wall clocks of machines to a wrong time. The heal corrects them.
func setClocks(choose chooseNodes) BeginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		const most = 48 * time.Hour
		var wrongBy []time.Duration
		for agree := OneIn(r, 2); len(wrongBy) < len(chosen); {
			d := time.Duration(r.Int63n(int64(2*most))) - most
			if c.Config.Secure && c.Forming.Load() { // correcting a slow clock would let the first join token expire
				d = d.Abs()
			}
			if agree && len(wrongBy) > 0 {
				d = wrongBy[0]
			}
			c.Machines[chosen[len(wrongBy)]].SetClock(d)
			wrongBy = append(wrongBy, d.Round(time.Second))
		}
		c.ClocksWereWrong.Store(true)
		return fmt.Sprintf("the clocks of %s are wrong by %v", c.Names(chosen), wrongBy), func(context.Context) error {
			for _, i := range chosen {
				c.Machines[i].SetClock(0)
			}
			return nil
		}, err
	}
}

// LateClients is the name of the nemesis under which requests arrive after their connections have broken.
const LateClients = "late-clients"

// breakLate returns a nemesis under which some writes break their connection, but still arrive late (see
// virtual.Link.Breaks). It affects the links between nodes if fromNodes is set, and otherwise the links from clients.
func breakLate(fromNodes bool) BeginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
		senders, percent := []*virtual.Machine{c.Config.World.Home()}, OneOf[int64](r, 2, 5, 10)
		if fromNodes {
			senders, percent = c.Machines, OneOf[int64](r, 1, 2)
		}
		set := func(percent int64) {
			for _, from := range senders {
				for _, to := range c.Machines {
					if from != to {
						from.LinkTo(to).Breaks = percent
					}
				}
			}
		}
		set(percent)
		Sleep(ctx, 4*time.Second) // even a short round must break some connections
		return fmt.Sprintf("%d %% of the writes break their connection", percent), func(context.Context) error {
			set(0)
			return nil
		}, nil
	}
}

// fillMachineDisk fills a disk. The node may exit, and the heal restarts it.
func fillMachineDisk(_ context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	i := c.RandomNode(r)
	c.Nodes[i].ExpectExit()
	c.Nodes[i].DiskFull.Store(true)
	c.Machines[i].FillDisk(true)
	return "filled the disk of " + c.Nodes[i].Name, func(ctx context.Context) error {
		c.Machines[i].FillDisk(false)
		c.Nodes[i].DiskFull.Store(false)
		return errors.Join(c.Kill(i), c.Restart(ctx, i))
	}, nil
}

// systemLeader chooses the leader of the range index or of the sys keyspace, or any node if there is no leader.
func systemLeader(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	if i, err := c.Leader(ctx, OneOf(r, base.KeyspaceMeta, base.KeyspaceSys)); err == nil {
		return []int{i}, nil
	}
	return anyNode(ctx, c, r)
}

// stepTimeout limits the wait for a rare step.
const stepTimeout = 8 * time.Second

// atRareStep chooses a node at the moment at which it makes a rare step. After stepTimeout, it chooses any node.
func atRareStep(ctx context.Context, c *Cluster, r *base.Rand) ([]int, error) {
	if n := c.AwaitRareStep(ctx, r); n != nil {
		return []int{n.Index}, nil
	}
	return anyNode(ctx, c, r)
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

// OneOf returns a random choice.
func OneOf[T any](r *base.Rand, choices ...T) T { return choices[r.Int63n(int64(len(choices)))] }

// OneIn returns true with a probability of 1/n.
func OneIn(r *base.Rand, n int64) bool { return r.Int63n(n) == 0 }
