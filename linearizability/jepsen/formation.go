package jepsen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// The formation of a cluster, in its first seconds, exercises code that an established cluster never runs. In virtual
// time, the harness therefore injects faults and runs chores during the formation too.

// formationNemeses are the nemeses that need no working cluster.
var formationNemeses = []string{
	"power-at-step", "kill-at-step", "pause-at-step", "starve-at-step", "isolate-at-step", "machine-disk-stall-at-step",
	"starve-all", "late-peers", "flap",
}

// formationMessages is about the number of messages that a node logs until it has joined.
const formationMessages = 8

// formCluster starts the initial nodes at random times. Meanwhile it runs Config.disturbFormation and
// Config.firstChores.
func (c *Cluster) formCluster(ctx context.Context) error {
	var all errgroup.Group
	for _, n := range c.allNodes() {
		if n.args[0] == "start" {
			n.args = append(n.args, "--config-file", "document="+fileDocument+",path="+n.configFile())
		}
	}
	c.faultsOverlap.Store(true) // no nemesis may expect a healthy cluster
	if disturb := c.config.disturbFormation; disturb != nil {
		all.Go(func() error { return disturb(ctx, c, base.NewRand(rand.Uint64())) })
	}
	for _, n := range c.Nodes {
		all.Go(func() error {
			sleep(ctx, time.Millisecond+rand.N(time.Second)*time.Duration(rand.IntN(2)))
			return n.start()
		})
	}
	for _, chore := range c.config.firstChores {
		all.Go(func() error {
			limit, cancel := c.withTimeout(ctx, startTimeout)
			defer cancel()
			r := base.NewRand(rand.Uint64())
			machine := oneOf(r, c.machines[:c.Len()]...)
			serves := func(e virtual.Event) bool { return e.Machine == machine && stepName(e) == "node is serving" }
			_ = chore(withGateway(ctx, c.awaitStep(limit, serves)), c, r) // a chore may fail during a fault
			return nil
		})
	}
	return all.Wait()
}

// disturbFormation injects, holds and heals the faults of the round while the nodes start.
func (rd round) disturbFormation(ctx context.Context, c *Cluster, r *base.Rand) (err error) {
	c.forming.Store(true)
	for _, n := range rd.Nemeses {
		what, heal, failure := n.Begin(ctx, c, r)
		c.logger.Info("fault injected", "nemesis", n.Name, "what", what)
		if err = errors.Join(err, failure); heal != nil {
			defer func() {
				err = errors.Join(err, heal(ctx))
				c.logger.Info("fault healed", "nemesis", n.Name)
			}()
		}
	}
	c.forming.Store(false)
	sleep(ctx, rd.Hold)
	return err
}

// createAndDropGroup creates the shard group with other settings while some nodes are cordoned, and drops it again. The
// group that the workloads use later thus reuses the name of a dropped group.
func (c *Cluster) createAndDropGroup(ctx context.Context, client *goclient.Client, r *base.Rand) error {
	var cordoned []uint64
	for _, i := range drawNodes(c, r, int(r.Int63n(3))) {
		record, err := c.nodeRecord(ctx, c.Nodes[i])
		if err == nil {
			err = c.retryCommand(ctx, r, "node cordon n%d", record.NodeId)
		}
		cordoned = append(cordoned, record.GetNodeId())
		if err != nil {
			return err
		}
	}
	copies := min(oneOf(r, 1, 1, 3, base.MaxVoters), (c.Len()-len(cordoned)-1)|1)
	group, err := client.CreateShardGroup(ctx, groupName, goclient.ShardGroupOptions{
		Shards:   4,
		Replicas: uint32(copies),
	})
	if err != nil {
		return fmt.Errorf("create a group with %d copies: %w", copies, err)
	}
	st, err := c.status(ctx, 0 /* node */)
	if err != nil {
		return err
	}
	for _, d := range descriptorsOf(st, base.KeyspaceID(group.ID)) {
		isCordoned := func(x *metapb.Replica) bool { return slices.Contains(cordoned, x.NodeId) }
		if len(slices.DeleteFunc(slices.Clone(d.Replicas), isCordoned)) < copies {
			c.recordViolation("cordoned nodes get no replicas", "%v are cordoned, but a new shard is on %v",
				cordoned, d.Replicas)
		}
	}
	sleep(ctx, time.Millisecond<<r.Int63n(12))
	err = c.retryCommand(ctx, r, "shard-group drop %[1]s --yes-delete-all-of %[1]s --force", groupName)
	for _, n := range c.Nodes { // the next group repeats the IDs and the epochs of these shards
		log, errLog := os.ReadFile(n.database().Log)
		n.probeStart = int64(len(log))
		err = errors.Join(err, errLog)
	}
	for _, id := range cordoned {
		err = errors.Join(err, c.retryCommand(ctx, r, "node uncordon n%d", id))
	}
	return err
}
