package cluster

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
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// The formation of a cluster, in its first seconds, exercises code that an established cluster never runs. In virtual
// time, the harness therefore injects faults and runs chores during the formation too.

// formationMessages is about the number of messages that a node logs until it has joined.
const formationMessages = 8

// FileDocument names the configuration document that each node started with cairn start writes to Node.ConfigFile.
const FileDocument = "app"

// formCluster starts the initial nodes at random times. Meanwhile it runs Config.DisturbFormation and
// Config.FirstChores.
func (c *Cluster) formCluster(ctx context.Context) error {
	var all errgroup.Group
	for _, n := range c.allNodes() {
		if n.Args[0] == "start" {
			n.Args = append(n.Args, "--document-file", "document="+FileDocument+",path="+n.ConfigFile())
		}
	}
	c.FaultsOverlap.Store(true) // no nemesis may expect a healthy cluster
	if disturb := c.Config.DisturbFormation; disturb != nil {
		all.Go(func() error { return disturb(ctx, c, base.NewRand(rand.Uint64())) })
	}
	for _, n := range c.Nodes {
		all.Go(func() error {
			Sleep(ctx, time.Millisecond+rand.N(time.Second)*time.Duration(rand.IntN(2)))
			return n.Start()
		})
	}
	for _, chore := range c.Config.FirstChores {
		all.Go(func() error {
			limit, cancel := c.WithTimeout(ctx, startTimeout)
			defer cancel()
			r := base.NewRand(rand.Uint64())
			machine := OneOf(r, c.Machines[:c.Len()]...)
			serves := func(e virtual.Event) bool { return e.Machine == machine && StepName(e) == "node is serving" }
			_ = chore(WithGateway(ctx, c.AwaitStep(limit, serves)), c, r) // a chore may fail during a fault
			return nil
		})
	}
	return all.Wait()
}

// createAndDropGroup creates the shard group with other settings while some nodes are cordoned, and drops it again. The
// group that the workloads use later thus reuses the name of a dropped group.
func (c *Cluster) createAndDropGroup(ctx context.Context, client *goclient.Client, r *base.Rand) error {
	var cordoned []uint64
	for _, i := range DrawNodes(c, r, int(r.Int63n(3))) {
		record, err := c.NodeRecord(ctx, c.Nodes[i])
		if err == nil {
			err = c.RetryCommand(ctx, r, "node cordon n%d", record.NodeId)
		}
		cordoned = append(cordoned, record.GetNodeId())
		if err != nil {
			return err
		}
	}
	copies := min(OneOf(r, 1, 1, 3, base.MaxVoters), (c.Len()-len(cordoned)-1)|1)
	group, err := client.CreateShardGroup(ctx, GroupName, goclient.ShardGroupOptions{
		Shards:   4,
		Replicas: uint32(copies),
	})
	if err != nil {
		return fmt.Errorf("create a group with %d copies: %w", copies, err)
	}
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return err
	}
	for _, d := range DescriptorsOf(st, base.KeyspaceID(group.ID)) {
		if c.Config.SelfElecting {
			if err := c.ledger().EndCluster(shard.ID(desc.ShardNumber(d)), desc.RaftCluster(d)); err != nil {
				return err
			}
		}
		isCordoned := func(x *metapb.Replica) bool { return slices.Contains(cordoned, x.NodeId) }
		if len(slices.DeleteFunc(slices.Clone(d.Replicas), isCordoned)) < copies {
			c.RecordViolation("cordoned nodes get no replicas", "%v are cordoned, but a new shard is on %v",
				cordoned, d.Replicas)
		}
	}
	Sleep(ctx, time.Millisecond<<r.Int63n(12))
	err = c.RetryCommand(ctx, r, "shard-group drop %[1]s --yes-delete-all-of %[1]s --force", GroupName)
	for _, n := range c.Nodes { // the next group repeats the IDs and the epochs of these shards
		log, errLog := os.ReadFile(n.Database().Log)
		n.probeStart = int64(len(log))
		err = errors.Join(err, errLog)
	}
	for _, id := range cordoned {
		err = errors.Join(err, c.RetryCommand(ctx, r, "node uncordon n%d", id))
	}
	return err
}

// ConfigFile returns the path of the file to which the node writes FileDocument.
func (n *Node) ConfigFile() string { return n.Dir + ".yaml" }
