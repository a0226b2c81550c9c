package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// storeCopyNemeses run nodes on a stale copy of a store, or on the store of another node.
func storeCopyNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:  "restore-copy",
			Class: membershipClass,
			About: "replaces a node's store with a stale copy, which must be rejected; a new node takes its place",
			Begin: restoreCopy,
		},
		{
			Name:  "swap-addresses",
			Class: membershipClass,
			About: "stops two nodes and starts each at the address of the other",
			Begin: swapAddresses,
		},
	}
}

// markerKey sorts before every stage's prefix. Only restoreCopy writes it.
const markerKey = "copied"

// restoreCopy copies the store of a stopped or running node. The node then acknowledges writes while another replica of
// the default keyspace is down. Finally the store is replaced by the copy. Together with the replica that was down, the
// node would form a majority without those writes, so it must refuse to run. The heal replaces the node as described in
// docs/how-to/troubleshoot/damaged-data.md#a-store-is-lost-or-corrupt.
func restoreCopy(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	if !c.IsOnlyNemesis() {
		return "skipped: another fault may stop the nodes that would detect the copy", nil, nil
	}
	if err := c.WaitReplicated(ctx); err != nil {
		return "", nil, err
	}
	two, err := twoOfThree(ctx, c, r)
	if err != nil {
		return "", nil, err
	}
	n, down := c.Nodes[two[0]], two[1]
	rec, err := c.NodeRecord(ctx, n)
	if err != nil {
		return "", nil, err
	}
	client, err := c.NewClient(ctx, "" /* keyspace */, cluster.StatusTimeout)
	if err != nil {
		return "", nil, err
	}
	value := fmt.Appendf(nil, "after start %d of n%d", rec.Incarnation, rec.NodeId)
	heal := func(ctx context.Context) error {
		defer func() { _ = client.Close() }() // no call is in progress
		err := errors.Join(c.DestroyStore(two[0]), c.Restart(ctx, down), c.StartAsNewNode(ctx, n))
		if err == nil {
			_, err = c.WaitForRecord(ctx, n, "a new node", func(now *metapb.NodeRecord) bool {
				return cluster.IsActive(now) && now.NodeId != rec.NodeId
			})
		}
		if err == nil {
			err = checkMarker(ctx, c, client, value)
		}
		return err
	}
	takeCopy := copyStopped
	if r.Int63n(2) == 0 {
		takeCopy = copyRunning
	}
	restore, err := takeCopy(ctx, c, n, rec)
	if err == nil {
		err = errors.Join(c.WaitReplicated(ctx), c.Kill(down))
	}
	if err == nil {
		err = writeMarker(ctx, client, value)
	}
	if err == nil && cluster.Sleep(ctx, stampTime) {
		err = errors.Join(c.Kill(two[0]), restore(), n.Start(), c.Restart(ctx, down))
	}
	if err != nil {
		return "", heal, err
	}
	if err := n.WaitRefused(ctx, " copy of the store"); err != nil {
		c.RecordViolation("stale store copies are rejected", "%v", err)
	}
	return "restored a stale copy of the store of " + n.Name + " while " + c.Nodes[down].Name + " was down", heal, nil
}

// copyStopped stops a node, copies its store, and waits until the cluster has recorded its next start.
func copyStopped(
	ctx context.Context, c *cluster.Cluster, n *cluster.Node, rec *metapb.NodeRecord,
) (restore func() error, err error) {
	if err := n.Stop(); err != nil {
		return nil, err
	}
	restore, err = c.CopyStore(n)
	if err := errors.Join(err, n.Start()); err != nil {
		return nil, err
	}
	_, err = c.WaitForRecord(ctx, n, "active again", func(now *metapb.NodeRecord) bool {
		return cluster.IsActive(now) && now.Incarnation > rec.Incarnation
	})
	return restore, err
}

// copyRunning copies the store of a node that keeps running, like a snapshot of its machine.
func copyRunning(
	ctx context.Context, c *cluster.Cluster, n *cluster.Node, _ *metapb.NodeRecord,
) (restore func() error, err error) {
	if err := n.SetPaused(true); err != nil {
		return nil, err
	}
	cluster.Sleep(ctx, cluster.PollInterval) // a signal does not stop a process at once
	restore, err = c.CopyStore(n)
	return restore, errors.Join(err, n.SetPaused(false))
}

// writeMarker writes a value, and retries until the write is acknowledged.
func writeMarker(ctx context.Context, client *goclient.Client, value []byte) error {
	for {
		_, err := client.Put(ctx, markerKey, value)
		var ambiguous *goclient.Ambiguous
		if err == nil || !errors.As(err, &ambiguous) || !cluster.Sleep(ctx, cluster.PollInterval) {
			return err
		}
	}
}

// checkMarker checks that the acknowledged write still exists.
func checkMarker(ctx context.Context, c *cluster.Cluster, client *goclient.Client, value []byte) error {
	kv, _, err := client.Get(ctx, markerKey)
	if err == nil && string(kv.Value) != string(value) {
		c.RecordViolation("acknowledged writes survive", "key %s: value %q was acknowledged, but a read returns %q",
			markerKey, value, kv.Value)
	}
	return err
}

// swapAddresses exchanges the stores of two nodes. Each store is then at the address of the other, as with restarted
// containers.
func swapAddresses(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	if !c.IsOnlyNemesis() {
		return "skipped: another fault may start a node while its store is moved", nil, nil
	}
	two := cluster.DrawNodes(c, r, 2)
	a, b := c.Nodes[two[0]], c.Nodes[two[1]]
	recA, err := c.NodeRecord(ctx, a)
	if err != nil {
		return "", nil, err
	}
	recB, err := c.NodeRecord(ctx, b)
	if err != nil {
		return "", nil, err
	}
	heal := func(ctx context.Context) error {
		awaitNodeAt := func(n *cluster.Node, previous *metapb.NodeRecord) error {
			_, err := c.WaitForRecord(ctx, n,
				fmt.Sprintf("node n%d", previous.NodeId), func(now *metapb.NodeRecord) bool {
					return cluster.IsActive(now) && now.NodeId == previous.NodeId &&
						now.Incarnation > previous.Incarnation
				})
			return err
		}
		return errors.Join(awaitNodeAt(a, recB), awaitNodeAt(b, recA))
	}
	err = errors.Join(a.Stop(), b.Stop())
	if err == nil {
		err = swapStores(a, b)
	}
	what := fmt.Sprintf("exchanged the stores of n%d and n%d: %s, %s", recA.NodeId, recB.NodeId, a.Name, b.Name)
	return what, heal, errors.Join(err, a.Start(), b.Start())
}

func swapStores(a, b *cluster.Node) error {
	aside := a.Dir + ".aside"
	return errors.Join(os.Rename(a.Dir, aside), os.Rename(b.Dir, a.Dir), os.Rename(aside, b.Dir))
}
