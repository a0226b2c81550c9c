package jepsen

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// shardNemeses disturb a database and its Cairn node separately. The nemeses that destroy data have the same class as
// replace-one. Nemeses of one class are never paired, so two copies are never destroyed at once.
func shardNemeses() []Nemesis {
	shards, agents := []Capability{Shards, EqualCopies}, []Capability{Agents}
	return []Nemesis{
		{Name: "kill-agent", Class: killClass, About: "kills a database while its node lives", Needs: agents,
			Begin: disturbOneProcess("killed the agent of", func(n *Node) error {
				return n.agent.end(syscall.SIGKILL)
			})},
		{
			Name:  "restart-agent",
			Class: killClass,
			About: "kills a database and restarts it at once, within its lease",
			Needs: agents,
			Begin: disturbOneProcess("restarted the agent of", func(n *Node) error {
				return errors.Join(n.agent.end(syscall.SIGKILL), n.agent.start())
			}),
		},
		{Name: "stop-agent", Class: killClass, About: "stops a database gracefully while its node lives", Needs: agents,
			Begin: disturbOneProcess("stopped the agent of", func(n *Node) error { return n.agent.stop() })},
		{Name: "pause-agent", Class: pauseClass, About: "pauses a database while its node runs", Needs: agents,
			Begin: disturbOneProcess("paused the agent of", func(n *Node) error { return n.agent.setPaused(true) })},
		{Name: "kill-node-only", Class: killClass, About: "kills a node while its database lives", Needs: agents,
			Begin: disturbOneProcess("killed only the node of", func(n *Node) error {
				return n.endProcess(syscall.SIGKILL)
			})},
		{Name: "pause-node-only", Class: pauseClass, About: "pauses a node while its database runs", Needs: agents,
			Begin: disturbOneProcess("paused only the node of", func(n *Node) error {
				return n.setProcessPaused(true)
			})},
		{
			Name:  "old-agent-state",
			Class: membershipClass,
			About: "restarts a database on a backup of its data",
			Needs: shards,
			Begin: exclusive(restoreDatabase),
		},
		{
			Name:  "replace-database-disk",
			Class: membershipClass,
			About: "restarts a database without its data; its node keeps its store",
			Needs: shards,
			Begin: exclusive(replaceDisk),
		},
		{
			Name:  "break-copy",
			Class: membershipClass,
			About: "kills the sender or receiver while a shard's data is transferred; the move must still complete",
			Needs: shards,
			Begin: exclusive(withoutCuts(breakCopy)),
		},
		{
			Name:  "lose-index",
			Class: membershipClass,
			About: "kills a majority of the index range for a minute: shards with a majority must serve",
			Needs: shards,
			Begin: exclusive(withoutCuts(loseIndex)),
		},
	}
}

// disturbOneProcess returns a nemesis that disturbs either a Cairn node or its database. Among the nodes whose database
// is a separate process, it picks the node that leads the most shards. All shards must serve during the fault.
func disturbOneProcess(verb string, do func(*Node) error) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		hasNoAgent := func(i int) bool { return c.Nodes[i].agent == nil }
		n := c.Nodes[c.leaderOfMostShards(slices.DeleteFunc(drawNodes(c, r, c.Len()), hasNoAgent))]
		what, err := verb+" "+n.Name, do(n)
		if err == nil && c.isOnlyNemesis() {
			c.checkFailover(ctx, what, c.group.shards)
		}
		return what, func(context.Context) error { return errors.Join(n.setPaused(false), n.start()) }, err
	}
}

// checkFailover records a violation unless the shards serve soon.
func (c *Cluster) checkFailover(ctx context.Context, after string, ids []shard.ID) {
	if c.config.Topology.needsAllCopies() {
		return
	}
	soon, cancel := c.withTimeout(ctx, failoverTimeout)
	defer cancel()
	if err := c.group.waitServing(soon, ids); err != nil {
		c.recordViolation("shards with a majority serve", "%s; %s later %v", after, failoverTimeout, err)
	}
}

const (
	// fencingShards is the number of shards that checkFencing uses: enough that most nodes lead one of them.
	fencingShards = 6
	// fencingTime is how long checkFencing runs. It is longer than a failover.
	fencingTime = 2 * time.Second
	// fencingStep scales the pauses and timeouts of checkFencing. It is much shorter than a lease.
	fencingStep = 30 * time.Millisecond
)

// checkFencing writes to some shards in the background, and reads from random copies after each write. A former leader
// that still serves would return stale data. The workloads send too few requests to catch that. wait blocks until the
// check has ended.
func (c *Cluster) checkFencing(ctx context.Context, r *base.Rand) (wait func()) {
	ctx, cancel := c.withTimeout(ctx, fencingTime)
	var all sync.WaitGroup
	for _, id := range sample(r, c.group.shards, fencingShards) {
		r := base.NewRand(r.Uint64())
		all.Go(func() {
			// The pauses grow, because a former leader is most likely to serve just after the fault.
			for turn := int64(1); sleep(ctx, time.Duration(r.Int63n(turn*int64(c.scaleTimeout(fencingStep))))); turn++ {
				// Use a short timeout, because a write at a former leader blocks until that copy stops leading.
				soon, cancel := c.withTimeout(ctx, 2*fencingStep)
				written, err := c.group.kv.Do(soon, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(probeKey)}}})
				cancel()
				for i := 0; i < 2 && err == nil; i++ {
					read, failure := c.group.kv.doStale(ctx, id, &kvpb.Txn{ReadFrom: []byte("a"), ReadTo: []byte("b")})
					if failure == nil && isOlder(read, written, c.config.Splits.Async) {
						c.recordViolation("only one copy serves",
							"shard %d: a read returns position %d/%d after a write at %d/%d",
							id, read.Epoch, read.Offset, written.Epoch, written.Offset)
					}
				}
			}
		})
	}
	return func() {
		all.Wait()
		cancel()
	}
}

// isOlder reports whether a read has seen an older state than a write. In an async group, a later epoch may lack the
// write.
func isOlder(read, written *kvpb.Result, async bool) bool {
	return read.Epoch < written.Epoch || read.Offset < written.Offset && (!async || read.Epoch == written.Epoch)
}

// exclusive wraps a nemesis that needs control of all processes. The result does nothing if another fault is active,
// and otherwise first waits until all ranges and shards are fully replicated.
func exclusive(begin beginFunc) beginFunc {
	return func(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
		if !c.isOnlyNemesis() {
			return "skipped: another fault is active", nil, nil
		}
		if err := c.waitReplicated(ctx); err != nil {
			return "", nil, err
		}
		return begin(ctx, c, r)
	}
}

// replaceDisk deletes the data of a database. It restarts the database at once, so that the empty copies take part in
// the choice of the next leaders.
func replaceDisk(_ context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	n := c.Nodes[c.leaderOfMostShards(drawNodes(c, r, c.Len()))]
	err := errors.Join(n.database().end(syscall.SIGKILL), os.RemoveAll(n.databaseDir()), n.start())
	return "deleted the data of " + n.database().Name, nil, err
}

// restoreDatabase backs up a database, lets it acknowledge more writes, and restarts it on the backup. Before the
// restart, each shard has to accept a write: a restore is safe only if all other voters have the writes that the backup
// lacks (see docs/how-to/agents.md).
func restoreDatabase(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	n := c.Nodes[c.leaderOfMostShards(drawNodes(c, r, c.Len()))]
	db, dir := n.database(), n.databaseDir()
	backup := dir + ".backup"
	err := errors.Join(db.end(syscall.SIGKILL), os.CopyFS(backup, os.DirFS(dir)), n.start(),
		c.group.waitServing(ctx, c.group.shards), c.waitReplicated(ctx))
	if err == nil {
		err = errors.Join(db.end(syscall.SIGKILL), os.RemoveAll(dir), os.Rename(backup, dir),
			c.group.waitServing(ctx, c.group.shards), n.start())
	}
	return "restored a backup of the data of " + db.Name, nil, err
}

// Ballast is filler data. It makes copying a shard take long enough for the harness to interrupt the transfer.
const ballastItems, ballastBytes = 32, 512 << 10

// breakCopy moves a copy of a large shard, and kills one of the two databases when the target logs that it has started
// to receive data.
func breakCopy(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	const id = 0
	deleteBallast := &kvpb.Txn{}
	for i := range ballastItems {
		item := &kvpb.Item{Key: fmt.Append(nil, "ballast/", i), Value: make([]byte, ballastBytes)}
		_, _ = rand.Read(item.Value) // never fails
		if _, err := c.group.kv.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{item}}); err != nil {
			return "", nil, err
		}
		deleteBallast.Deletes = append(deleteBallast.Deletes, item.Key)
	}
	move, source, target, err := c.planMove(ctx)
	if whyRefused, err := c.recordOutcome("break-copy", err); err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	logged := func(message string) int {
		raw, _ := os.ReadFile(target.database().Log) // the wait below reports a missing log
		return strings.Count(string(raw), message)
	}
	name := fmt.Sprint("shard=", c.group.route(id).ID)
	started, completed := "copy started "+name+"\n", "copy ended "+name+" error=<nil>"
	starts, completions := logged(started), logged(completed)
	op, err := c.startOperation(ctx, move)
	if err != nil {
		return "", nil, err
	}
	moving, moved := context.WithCancel(ctx)
	defer moved()
	go func() {
		_, _ = c.watchOperation(moving, op, operationEnded) // fails only if moving ends
		moved()
	}()
	for logged(started) == starts {
		if sleep(moving, time.Millisecond) {
			continue
		}
		if _, err := c.group.kv.Do(ctx, id, deleteBallast); err != nil {
			return "", nil, fmt.Errorf("%s started no copy: %w", target.Name, err)
		}
		return "skipped: the allocator had just moved a copy to " + target.Name, nil, nil
	}
	victim := []*Node{source, target}[r.Int63n(2)].database()
	heal := func(ctx context.Context) error {
		if err := victim.start(); err != nil {
			return err
		}
		got, err := c.watchOperation(ctx, op, operationEnded)
		if err != nil || got.State != metapb.OperationState_OPERATION_STATE_DONE {
			return errors.Join(err, fmt.Errorf("the move did not complete: %s", opText(got)))
		}
		result, err := c.group.kv.Do(ctx, id, deleteBallast)
		if err == nil && result.Deleted != ballastItems {
			c.recordViolation("acknowledged writes survive", "the new copy has %d of %d items",
				result.Deleted, ballastItems)
		}
		return err
	}
	if err = victim.end(syscall.SIGKILL); logged(completed) > completions {
		c.recordViolation("nemeses have an effect", "the copy was complete before %s was killed", victim.Name)
	}
	return fmt.Sprintf("killed %s during a copy from %s to %s", victim.Name, source.Name, target.Name), heal, err
}

// planMove returns an operation that replaces a follower of shard 0 by a new copy, which then leads.
func (c *Cluster) planMove(ctx context.Context) (move *metapb.Operation, source, target *Node, err error) {
	st, err := c.status(ctx, 0 /* node */)
	if err != nil {
		return nil, nil, nil, err
	}
	d := c.group.descriptor(st, 0)
	move = &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_RELOCATE, RangeId: d.RangeId}
	var follower uint64
	for _, n := range c.Nodes {
		rec, err := c.nodeRecord(ctx, n)
		switch {
		case err != nil:
			return nil, nil, nil, err
		case rec.NodeId == d.ShardLeader.GetNodeId():
			source = n
		case hasReplicaAt(st.Nodes, d, n.ClientAddr):
			follower = rec.NodeId
		default:
			target, move.Leader = n, rec.NodeId
		}
	}
	if source == nil || target == nil {
		return nil, nil, nil, &refusal{"the shard has no leader, or every node has a copy"}
	}
	move.Voters = []uint64{d.ShardLeader.NodeId, follower, move.Leader}
	return move, source, target, nil
}
