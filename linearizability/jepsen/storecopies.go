package jepsen

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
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

const (
	// refusalTimeout limits the time until a node with a stale copy exits.
	refusalTimeout = 30 * time.Second
	// markerKey sorts before every stage's prefix. Only restoreCopy writes it.
	markerKey = "copied"
)

// restoreCopy copies the store of a stopped node. The node then acknowledges writes while another replica of the
// default keyspace is down. Finally the store is replaced by the copy. Together with the replica that was down, the
// node would form a majority without those writes, so it must refuse to run. The heal replaces the node as described in
// docs/how-to/troubleshoot/damaged-data.md#a-store-is-lost-or-corrupt.
func restoreCopy(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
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
	client, err := c.NewClient(ctx, "" /* keyspace */, StatusTimeout)
	if err != nil {
		return "", nil, err
	}
	value := fmt.Appendf(nil, "after start %d of n%d", rec.Incarnation, rec.NodeId)
	heal := func(ctx context.Context) error {
		defer func() { _ = client.Close() }() // no call is in progress
		err := errors.Join(c.DestroyStore(two[0]), c.Restart(ctx, down), c.StartAsNewNode(ctx, n))
		if err == nil {
			_, err = c.WaitForRecord(ctx, n, "a new node", func(now *metapb.NodeRecord) bool {
				return IsActive(now) && now.NodeId != rec.NodeId
			})
		}
		if err == nil {
			err = checkMarker(ctx, c, client, value)
		}
		return err
	}
	restore, err := n.CopyStore()
	if err == nil {
		err = n.Start()
	}
	if err == nil {
		_, err = c.WaitForRecord(ctx, n, "active again", func(now *metapb.NodeRecord) bool {
			return IsActive(now) && now.Incarnation > rec.Incarnation
		})
	}
	if err == nil {
		err = errors.Join(c.WaitReplicated(ctx), c.Kill(down))
	}
	if err == nil {
		err = writeMarker(ctx, client, value)
	}
	if err == nil {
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

// CopyStore stops the node and copies its store. restore replaces the store by the copy.
func (n *Node) CopyStore() (restore func() error, err error) {
	if err := n.Stop(); err != nil {
		return nil, err
	}
	backup := n.Dir + ".copy"
	if err := os.RemoveAll(filepath.Join(n.Store, engine.ReserveFile)); err != nil { // it is large, and has no content
		return nil, err
	}
	socket := filepath.Join(n.Store, adminSocket) // a socket cannot be copied
	if err := errors.Join(os.RemoveAll(backup), os.RemoveAll(socket), os.CopyFS(backup, os.DirFS(n.Dir))); err != nil {
		return nil, err
	}
	return func() error { return errors.Join(os.RemoveAll(n.Dir), os.Rename(backup, n.Dir)) }, nil
}

// WaitRefused waits for the exit of a process that must refuse to run. It returns an error if the process keeps
// running, or if the end of its log lacks the given reason.
func (n *Node) WaitRefused(ctx context.Context, reason string) error {
	n.ExpectExit()
	n.mu.Lock()
	done := n.done
	n.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, refusalTimeout)
	defer cancel()
	select {
	case <-done:
	case <-ctx.Done():
		return fmt.Errorf("%s is still running after %s", n.Name, refusalTimeout)
	}
	if last := lastLines(n.Log, 5); !strings.Contains(last, reason) {
		return fmt.Errorf("%s ended without saying %q:\n%s", n.Name, reason, last)
	}
	return nil
}

// writeMarker writes a value, and retries until the write is acknowledged.
func writeMarker(ctx context.Context, client *goclient.Client, value []byte) error {
	for {
		_, err := client.Put(ctx, markerKey, value)
		var ambiguous *goclient.Ambiguous
		if err == nil || !errors.As(err, &ambiguous) || !Sleep(ctx, PollInterval) {
			return err
		}
	}
}

// checkMarker checks that the acknowledged write still exists.
func checkMarker(ctx context.Context, c *Cluster, client *goclient.Client, value []byte) error {
	kv, _, err := client.Get(ctx, markerKey)
	if err == nil && string(kv.Value) != string(value) {
		c.RecordViolation("acknowledged writes survive", "key %s: value %q was acknowledged, but a read returns %q",
			markerKey, value, kv.Value)
	}
	return err
}

// swapAddresses exchanges the stores of two nodes. Each store is then at the address of the other, as with restarted
// containers.
func swapAddresses(ctx context.Context, c *Cluster, r *base.Rand) (string, HealFunc, error) {
	if !c.IsOnlyNemesis() {
		return "skipped: another fault may start a node while its store is moved", nil, nil
	}
	two := DrawNodes(c, r, 2)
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
		awaitNodeAt := func(n *Node, previous *metapb.NodeRecord) error {
			_, err := c.WaitForRecord(ctx, n,
				fmt.Sprintf("node n%d", previous.NodeId), func(now *metapb.NodeRecord) bool {
					return IsActive(now) && now.NodeId == previous.NodeId && now.Incarnation > previous.Incarnation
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

func swapStores(a, b *Node) error {
	aside := a.Dir + ".aside"
	return errors.Join(os.Rename(a.Dir, aside), os.Rename(b.Dir, a.Dir), os.Rename(aside, b.Dir))
}
