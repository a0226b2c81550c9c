package nemesis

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
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/shard"
)

// shardNemeses disturb a database and its Cairn node separately. The nemeses that destroy data have the same class as
// replace-one. Nemeses of one class are never paired, so two copies are never destroyed at once.
func shardNemeses() []Nemesis {
	shards, agents := []cluster.Capability{cluster.Shards, cluster.EqualCopies}, []cluster.Capability{cluster.Agents}
	ofShardkv := append(slices.Clone(shards), cluster.CairnElects)
	return []Nemesis{
		{Name: "kill-agent", Class: killClass, About: "kills a database while its node lives", Needs: agents,
			Begin: disturbOneProcess("killed the agent of", func(n *cluster.Node) error {
				return n.Agent.End(syscall.SIGKILL)
			})},
		{
			Name:  "restart-agent",
			Class: killClass,
			About: "kills a database and restarts it at once, within its lease",
			Needs: agents,
			Begin: disturbOneProcess("restarted the agent of", func(n *cluster.Node) error {
				return errors.Join(n.Agent.End(syscall.SIGKILL), n.Agent.Start())
			}),
		},
		{Name: "stop-agent", Class: killClass, About: "stops a database gracefully while its node lives", Needs: agents,
			Begin: disturbOneProcess("stopped the agent of", func(n *cluster.Node) error { return n.Agent.Stop() })},
		{Name: "pause-agent", Class: pauseClass, About: "pauses a database while its node runs", Needs: agents,
			Begin: disturbOneProcess("paused the agent of",
				func(n *cluster.Node) error { return n.Agent.SetPaused(true) })},
		{Name: "kill-node-only", Class: killClass, About: "kills a node while its database lives", Needs: agents,
			Begin: disturbOneProcess("killed only the node of", func(n *cluster.Node) error {
				return n.EndProcess(syscall.SIGKILL)
			})},
		{Name: "pause-node-only", Class: pauseClass, About: "pauses a node while its database runs", Needs: agents,
			Begin: disturbOneProcess("paused only the node of", func(n *cluster.Node) error {
				return n.SetProcessPaused(true)
			})},
		{
			Name:  "old-agent-state",
			Class: membershipClass,
			About: "restarts a database on a backup of its data, while the only copy with the later writes is down",
			Needs: ofShardkv,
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
			Needs: ofShardkv,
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
func disturbOneProcess(verb string, do func(*cluster.Node) error) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		hasNoAgent := func(i int) bool { return c.Nodes[i].Agent == nil }
		n := c.Nodes[c.LeaderOfMostShards(slices.DeleteFunc(cluster.DrawNodes(c, r, c.Len()), hasNoAgent))]
		what, err := verb+" "+n.Name, do(n)
		if err == nil && c.IsOnlyNemesis() {
			checkFailover(ctx, c, what, c.Group.Shards)
		}
		return what, func(context.Context) error { return errors.Join(n.SetPaused(false), n.Start()) }, err
	}
}

// checkFailover records a violation unless the shards serve soon.
func checkFailover(ctx context.Context, c *cluster.Cluster, after string, ids []shard.ID) {
	if c.Config.Topology.NeedsAllCopies() {
		return
	}
	soon, cancel := c.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	if err := c.Group.WaitServing(soon, ids); err != nil {
		c.RecordViolation("shards with a majority serve", "%s; %s later %v", after, failoverTimeout, err)
	}
}

const (
	// fencingShards is the number of shards that CheckFencing uses: enough that most nodes lead one of them.
	fencingShards = 6
	// fencingTime is how long CheckFencing runs. It is longer than a failover.
	fencingTime = 2 * time.Second
	// fencingStep scales the pauses and timeouts of CheckFencing. It is much shorter than a lease.
	fencingStep = 30 * time.Millisecond
)

// CheckFencing writes to some shards in the background, and reads from random copies after each write. A former leader
// that still serves would return stale data. The workloads send too few requests to catch that. wait blocks until the
// check has ended.
func CheckFencing(ctx context.Context, c *cluster.Cluster, r *base.Rand) (wait func()) {
	ctx, cancel := c.WithTimeout(ctx, fencingTime)
	var all sync.WaitGroup
	for _, id := range cluster.Sample(r, c.Group.Shards, fencingShards) {
		r := base.NewRand(r.Uint64())
		all.Go(func() {
			// The pauses grow, because a former leader is most likely to serve just after the fault.
			step := int64(c.ScaleTimeout(fencingStep))
			for turn := int64(1); cluster.Sleep(ctx, time.Duration(r.Int63n(turn*step))); turn++ {
				// Use a short timeout, because a write at a former leader blocks until that copy stops leading.
				soon, cancel := c.WithTimeout(ctx, 2*fencingStep)
				written, err := c.Group.KV.Do(soon, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(cluster.ProbeKey)}}})
				cancel()
				for i := 0; i < 2 && err == nil; i++ {
					read, failure := c.Group.KV.DoStale(ctx, id, &kvpb.Txn{ReadFrom: []byte("a"), ReadTo: []byte("b")})
					if failure == nil && isOlder(read, written, c.Config.Splits.Async) {
						c.RecordViolation("only one copy serves",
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
func exclusive(begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		if !c.IsOnlyNemesis() {
			return "skipped: another fault is active", nil, nil
		}
		if err := c.WaitReplicated(ctx); err != nil {
			return "", nil, err
		}
		return begin(ctx, c, r)
	}
}

// replaceDisk deletes the data of a database. It restarts the database at once, so that the empty copies take part in
// the choice of the next leaders.
func replaceDisk(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	n := c.Nodes[c.LeaderOfMostShards(cluster.DrawNodes(c, r, c.Len()))]
	err := errors.Join(n.Database().End(syscall.SIGKILL), os.RemoveAll(n.DatabaseDir()), n.Start())
	return "deleted the data of " + n.Database().Name, nil, err
}

// stampTime is how long after a write its stamp has reached the claim, the store and the other nodes.
const stampTime = 5 * time.Second

// restoreDatabase backs up a database, lets it acknowledge more writes while a second copy is down, and restarts it on
// the backup while the third copy is down. The two running copies are then a majority that lacks those writes, so they
// must wait for the third one.
func restoreDatabase(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return "", nil, err
	}
	d := c.Group.Descriptor(st, c.Group.Shards[0])
	var copies []*cluster.Node
	for _, i := range cluster.DrawNodes(c, r, c.Len()) {
		if cluster.HasReplicaAt(st.Nodes, d, c.Nodes[i].ClientAddr) {
			copies = append(copies, c.Nodes[i])
		}
	}
	if len(copies) != 3 {
		return "skipped: the first shard does not have three copies", nil, nil
	}
	n, stale, current := copies[0], copies[1], copies[2]
	db, dir := n.Database(), n.DatabaseDir()
	backup := dir + ".backup"
	heal := func(context.Context) error { return errors.Join(n.Start(), stale.Start(), current.Start()) }
	err = errors.Join(db.End(syscall.SIGKILL), os.CopyFS(backup, os.DirFS(dir)), n.Start(),
		c.Group.WaitServing(ctx, c.Group.Shards), c.WaitReplicated(ctx))
	if err == nil {
		err = errors.Join(stale.Database().End(syscall.SIGKILL), c.Group.WaitServing(ctx, c.Group.Shards))
	}
	if err == nil && cluster.Sleep(ctx, stampTime) {
		err = errors.Join(current.Database().End(syscall.SIGKILL), db.End(syscall.SIGKILL),
			os.RemoveAll(dir), os.Rename(backup, dir), n.Start(), stale.Start())
		cluster.Sleep(ctx, stampTime) // long enough for an election
	}
	return fmt.Sprintf("restored a backup of the data of %s while %s was down", db.Name, current.Name), heal, err
}

// Ballast is filler data. It makes copying a shard take long enough for the harness to interrupt the transfer.
const ballastItems, ballastBytes = 32, 512 << 10

// breakCopy moves a copy of a large shard, and kills one of the two databases when the target logs that it has started
// to receive data.
func breakCopy(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	const id = 0
	deleteBallast := &kvpb.Txn{}
	for i := range ballastItems {
		item := &kvpb.Item{Key: fmt.Append(nil, "ballast/", i), Value: make([]byte, ballastBytes)}
		_, _ = rand.Read(item.Value) // never fails
		if _, err := c.Group.KV.Do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{item}}); err != nil {
			return "", nil, err
		}
		deleteBallast.Deletes = append(deleteBallast.Deletes, item.Key)
	}
	move, source, target, err := planMove(ctx, c)
	if whyRefused, err := c.RecordOutcome("break-copy", err); err != nil || whyRefused != "" {
		return whyRefused, nil, err
	}
	logged := func(message string) int {
		raw, _ := os.ReadFile(target.Database().Log) // the wait below reports a missing log
		return strings.Count(string(raw), message)
	}
	name := fmt.Sprint("shard=", c.Group.Route(id).ID)
	started, completed := "copy started "+name+"\n", "copy ended "+name+" error=<nil>"
	starts, completions := logged(started), logged(completed)
	op, err := c.StartOperation(ctx, move)
	if err != nil {
		return "", nil, err
	}
	moving, moved := context.WithCancel(ctx)
	defer moved()
	go func() {
		_, _ = c.WatchOperation(moving, op, cluster.OperationEnded) // fails only if moving ends
		moved()
	}()
	for logged(started) == starts {
		if cluster.Sleep(moving, time.Millisecond) {
			continue
		}
		if _, err := c.Group.KV.Do(ctx, id, deleteBallast); err != nil {
			return "", nil, fmt.Errorf("%s started no copy: %w", target.Name, err)
		}
		return "skipped: the allocator had just moved a copy to " + target.Name, nil, nil
	}
	victim := []*cluster.Node{source, target}[r.Int63n(2)].Database()
	heal := func(ctx context.Context) error {
		if err := victim.Start(); err != nil {
			return err
		}
		got, err := c.WatchOperation(ctx, op, cluster.OperationEnded)
		if err != nil || got.State != metapb.OperationState_OPERATION_STATE_DONE {
			return errors.Join(err, fmt.Errorf("the move did not complete: %s", cluster.OpText(got)))
		}
		result, err := c.Group.KV.Do(ctx, id, deleteBallast)
		if err == nil && result.Deleted != ballastItems {
			c.RecordViolation("acknowledged writes survive", "the new copy has %d of %d items",
				result.Deleted, ballastItems)
		}
		return err
	}
	if err = victim.End(syscall.SIGKILL); logged(completed) > completions {
		c.RecordViolation("nemeses have an effect", "the copy was complete before %s was killed", victim.Name)
	}
	return fmt.Sprintf("killed %s during a copy from %s to %s", victim.Name, source.Name, target.Name), heal, err
}

// planMove returns an operation that replaces a follower of shard 0 by a new copy, which then leads.
func planMove(
	ctx context.Context, c *cluster.Cluster,
) (move *metapb.Operation, source, target *cluster.Node, err error) {
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return nil, nil, nil, err
	}
	d := c.Group.Descriptor(st, 0)
	move = &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_RELOCATE, RangeId: d.RangeId}
	var follower uint64
	for _, n := range c.Nodes {
		rec, err := c.NodeRecord(ctx, n)
		switch {
		case err != nil:
			return nil, nil, nil, err
		case rec.NodeId == d.ShardLeader.GetNodeId():
			source = n
		case cluster.HasReplicaAt(st.Nodes, d, n.ClientAddr):
			follower = rec.NodeId
		default:
			target, move.Leader = n, rec.NodeId
		}
	}
	if source == nil || target == nil {
		return nil, nil, nil, &cluster.Refusal{Why: "the shard has no leader, or every node has a copy"}
	}
	move.Voters = []uint64{d.ShardLeader.NodeId, follower, move.Leader}
	return move, source, target, nil
}
