package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// probePause returns the pause between the calls of a client that probes for outages. The pause is longer in virtual
// time, because each call is expensive to simulate.
func probePause(c *cluster.Cluster) time.Duration {
	if c.Machines != nil {
		return 20 * cluster.AppPause
	}
	return cluster.AppPause
}

// machineNemeses disturb simulated machines. Those named *-at-step strike just when a node does something unusual: see
// AwaitRareStep.
func machineNemeses() []Nemesis {
	row := func(name, class, about string, begin BeginFunc) Nemesis {
		return Nemesis{
			Name:  name,
			Class: class,
			About: about,
			Needs: []cluster.Capability{cluster.Virtual},
			Begin: begin,
		}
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
			Needs: []cluster.Capability{cluster.Virtual, cluster.Agents},
			Begin: resetAgent,
		},
		{
			Name:  "delete-credentials",
			Class: membershipClass,
			About: "deletes the keys of a running node, and later cuts its power",
			Needs: []cluster.Capability{cluster.Virtual, cluster.Secure},
			Begin: exclusive(deleteCredentials),
		},
		// This nemesis does not cover shardkv, whose own tests fill its disk.
		{Name: "machine-disk-full", Class: diskClass, About: "no file of a machine can grow",
			Needs: []cluster.Capability{cluster.Virtual, cluster.NoDatabase}, Begin: fillMachineDisk},
	}
}

func cutPower(choose chooseNodes) BeginFunc {
	restart := func(ctx context.Context, c *cluster.Cluster, i int) error { return c.Restart(ctx, i) }
	return applyTo("cut the power of", choose, (*cluster.Cluster).LosePower, restart)
}

// onMachines returns a nemesis that calls set with true for each chosen machine, and with false to heal it.
func onMachines(verb string, choose chooseNodes, set func(m *virtual.Machine, faulty bool)) BeginFunc {
	return applyTo(verb, choose, func(c *cluster.Cluster, i int) error {
		set(c.Machines[i], true)
		return nil
	}, func(_ context.Context, c *cluster.Cluster, i int) error {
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

func resetConnections(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	chosen := cluster.DrawNodes(c, r, 1)
	c.Machines[chosen[0]].ResetConnections()
	return "reset the connections of " + c.Names(chosen), nil, nil
}

// firewall isolates the leader and resets all connections. The other nodes can then replace the leader at once, as if
// it had died, while the leader still waits for their responses.
func firewall(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	what, heal, err := cut(isolated(leader))(ctx, c, r)
	for _, m := range c.Machines {
		m.ResetConnections()
	}
	return what + ", with resets", heal, err
}

func resetAgent(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	var cut *virtual.Machine
	what, heal, err := disturbOneProcess("reset the connection to the agent of", func(n *cluster.Node) error {
		cut = c.Machines[n.Index]
		cut.RefuseUnixConnections(cluster.OneIn(r, 2))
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
func deleteCredentials(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	n := cluster.OneOf(r, c.Nodes...)
	err := os.RemoveAll(filepath.Join(n.Store, "tls"))
	cluster.Sleep(ctx, cluster.LastingFault)
	restart := func(ctx context.Context) error { return c.Restart(ctx, n.Index) }
	return "deleted the credentials of " + n.Name, restart, errors.Join(err, c.LosePower(n.Index))
}

// WrongClocks is the name of the nemesis that sets the clocks of all machines.
const WrongClocks = "machine-clocks"

// setClocks returns a nemesis that sets the wall clocks of machines to a wrong time. The heal corrects them.
func setClocks(choose chooseNodes) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		const most = 48 * time.Hour
		var wrongBy []time.Duration
		for agree := cluster.OneIn(r, 2); len(wrongBy) < len(chosen); {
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
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		senders, percent := []*virtual.Machine{c.Config.World.Home()}, cluster.OneOf[int64](r, 2, 5, 10)
		if fromNodes {
			senders, percent = c.Machines, cluster.OneOf[int64](r, 1, 2)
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
		cluster.Sleep(ctx, 4*time.Second) // even a short round must break some connections
		return fmt.Sprintf("%d %% of the writes break their connection", percent), func(context.Context) error {
			set(0)
			return nil
		}, nil
	}
}

// fillMachineDisk fills a disk. The node may exit, and the heal restarts it.
func fillMachineDisk(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	i := c.RandomNode(r)
	c.Nodes[i].ExpectExit()
	c.Nodes[i].DiskFails.Store(true)
	c.Machines[i].FillDisk(true)
	return "filled the disk of " + c.Nodes[i].Name, func(ctx context.Context) error {
		c.Machines[i].FillDisk(false)
		c.Nodes[i].DiskFails.Store(false)
		return errors.Join(c.Kill(i), c.Restart(ctx, i))
	}, nil
}

// systemLeader chooses the leader of the range index or of the sys keyspace, or any node if there is no leader.
func systemLeader(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	if i, err := c.Leader(ctx, cluster.OneOf(r, base.KeyspaceMeta, base.KeyspaceSys)); err == nil {
		return []int{i}, nil
	}
	return anyNode(ctx, c, r)
}

// atRareStep chooses a node at the moment at which it makes a rare step. After stepTimeout, it chooses any node.
func atRareStep(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	if n := c.AwaitRareStep(ctx, r); n != nil {
		return []int{n.Index}, nil
	}
	return anyNode(ctx, c, r)
}
