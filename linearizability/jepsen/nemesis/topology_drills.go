package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// Drills returns the nemeses that play a drill. Other faults may accompany only moves and conversions.
func Drills() []Nemesis {
	row := func(name, about string, begin BeginFunc, needs ...cluster.Capability) Nemesis {
		return Nemesis{
			Name:  name,
			Class: membershipClass,
			About: about,
			Needs: append(needs, cluster.Witnesses),
			Begin: begin,
		}
	}
	alone := func(play func(*drill)) BeginFunc { return exclusive(runDrill(play)) }
	return []Nemesis{
		row("stale-copy", "leaves only stale copies and the witness, which must not serve", alone(staleCopy)),
		row("empty-copy", "leaves only the witness and copies that have lost their data", alone(emptyCopy),
			cluster.Shards),
		row("witness-ahead", "kills the leader when only the witness has its last Raft entry",
			alone(witnessAhead), cluster.Namespaces),
		row("return-behind-cut", "restarts the in-sync copies while they reach only the witness",
			alone(returnBehindCut), cluster.Namespaces),
		row("interrupt-shrink", "loses the leader while it removes a stalled copy", alone(interruptShrink),
			cluster.Virtual),
		row("interrupt-grow", "stalls a copy while it joins, and may lose the leader", alone(interruptGrow),
			cluster.Virtual),
		row("interrupt-move", "kills the leader during a move that cannot copy data", alone(interruptMove),
			cluster.Virtual),
		row("late-calls", "delays the calls to the leader's database while the in-sync set changes",
			alone(lateCalls), cluster.Virtual, cluster.Agents),
		row("below-min-copies", "kills a copy that writes need: they must wait until a spare has replaced it",
			alone(belowMinCopies), cluster.MinCopies),
		row("lose-machine-disk", "deletes all files of a machine; a new node joins in its place",
			alone(loseMachineDisk)),
		row("lose-node-disk", "deletes the store of a node, but not the data of its database",
			alone(loseNodeDisk), cluster.Shards),
		row("lose-database-disk", "deletes the data of a database, but not the store of its node",
			alone(loseDatabaseDisk), cluster.Shards),
		row(MoveShardName, "moves a copy or the witness to a spare, or else the leadership", runDrill(moveShard)),
		row(ConvertName, "converts the group to three copies and back", runDrill(convert), cluster.Convertible),
	}
}

// MoveShardName and ConvertName are the names of the drills that move a replica, and that change the topology.
const MoveShardName, ConvertName = "move-shard", "convert"

func staleCopy(d *drill) {
	comeBack := d.lose(d.NodesIn(d.Zone(d.far[0]))...)
	if !d.expectWrites() {
		return
	}
	d.crash(d.NodesIn(d.Zone(d.leader))...)
	if cluster.OneIn(d.rand, 2) { // now only its disk knows which copies are stale
		d.lose(d.witness)()
	}
	comeBack()
	d.expectNoWrites("a stale copy never leads")
}

func emptyCopy(d *drill) {
	d.keep(d.Audit.WriteEventually(d.ctx, d.shard))
	victim := cluster.OneOf(d.rand, d.near[0], d.far[0])
	d.crash(d.NodesIn(cluster.FirstSite, cluster.SecondSite)...)
	if d.mayLoseData(victim) {
		d.note("restarted %s without its data", d.Nodes[victim].Name)
		d.keep(errors.Join(os.RemoveAll(d.Nodes[victim].DatabaseDir()), d.Nodes[victim].Start()))
		d.expectNoWrites("an empty copy never leads")
	}
}

func witnessAhead(d *drill) {
	d.inject(cut(betweenSites))
	// The command changes nothing but the log. Its response may wait for the index, which may be behind the cut.
	_ = d.CallNode(d.ctx, d.leader, shard.StallTimeout/4, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		id := d.Group.Route(d.shard).ID
		req := &clusterpb.ChangeShardRequest{Group: cluster.GroupName, Shard: uint32(id), Paused: new(false)}
		_, err := cl.ChangeShard(ctx, req)
		return err
	})
	d.crash(d.near...)
	d.expectWritesWithout(d.near...)
}

func returnBehindCut(d *drill) {
	d.inject(cut(betweenSites))
	if !d.expectWrites() {
		return
	}
	restart := d.crash(d.near...)
	// The witness has the longest log, so it leads the range first. After its restart, a stale copy may.
	d.waitUpTo(d.takeoverTime())
	d.crash(d.witness)()
	d.waitUpTo(d.takeoverTime())
	restart()
	d.expectWrites()
}

func interruptShrink(d *drill) {
	stop := d.keepWriting()
	mend := d.disturbPort(virtual.PortRule{Cut: true}, d.far[:1+d.rand.Int63n(int64(len(d.far)))]...)
	d.waitUpTo(shard.StallTimeout * 3 / 2)
	d.lose(d.near...)
	stop()
	mend()
	d.expectWritesWithout(d.near...)
}

func interruptGrow(d *drill) {
	stop := d.keepWriting()
	defer stop()
	d.disturbPort(virtual.PortRule{Cut: true}, d.far...)
	if d.Config.Topology.NeedsAllCopies() || !d.await(d.far[0], desc.Out) {
		return
	}
	// With this delay, a copy keeps pace with the leader, but always lacks the latest writes.
	d.disturbPort(virtual.PortRule{Delay: shard.StallTimeout / 3}, d.far...)
	d.await(d.far[0], cluster.OneOf(d.rand, desc.Joining, desc.Joining, desc.InSync), desc.InSync)
	mend := d.disturbPort(virtual.PortRule{Cut: true}, d.far...)
	if cluster.OneIn(d.rand, 4) {
		stop()
		d.expectWrites()
		return
	}
	d.waitUpTo(shard.StallTimeout / 2)
	d.crash(d.near...)
	stop()
	mend()
	d.expectWritesWithout(d.near...)
}

func interruptMove(d *drill) {
	spares := d.sparesFor(d.far[0])
	if len(spares) == 0 {
		return
	}
	d.disturbPort(virtual.PortRule{Cut: true}, spares[0])
	d.move(d.far[0], spares[0])
	d.expectWrites()
	d.waitUpTo(2 * time.Second)
	d.crash(d.leader)
	d.expectWrites()
}

// lateCalls pauses the leader's database, so that calls and their cancellations queue up. The overload of the machine
// then makes the database execute them in any order.
func lateCalls(d *drill) {
	defer d.keepWriting()()
	database := d.Nodes[d.leader].Database()
	d.inject(starve(these(d.leader)))
	for range 3 {
		restart := d.crash(cluster.OneOf(d.rand, d.far...))
		d.waitUpTo(time.Second)
		d.keep(database.SetProcessPaused(true))
		restart()
		d.waitUpTo(time.Second)
		d.keep(database.SetProcessPaused(false))
		d.waitUpTo(2 * time.Second)
	}
}

func belowMinCopies(d *drill) {
	victim := cluster.OneOf(d.rand, d.leader, d.far[0])
	d.crash(victim)
	spares := len(d.NodesIn(cluster.FirstSite, cluster.SecondSite)) - d.Config.Topology.Copies
	if spares >= 2 && len(d.far) >= 2 { // the replacement of either copy alone resumes no write
		d.crash(d.far[1])
	}
	if spares == 0 {
		d.expectNoWrites("a write reaches min_copies")
	} else if _, err := measureOutage(d.ctx, d.Cluster, d.shard, cluster.FailedAfter+2*failoverTimeout); err != nil {
		d.violate("a spare restores min_copies", err)
	}
}

func loseMachineDisk(d *drill) {
	n := inTurn(d.Cluster, d.rand, "machine disk", d.Nodes...)
	d.replaceNode(n, n.RemoveFiles)
}

// loseNodeDisk deletes the data too where Cairn would rightly wait for an operator to do that: an agent
// refuses a new node, and with spares or splits the new node may get other shards than its predecessor had.
func loseNodeDisk(d *drill) {
	n := inTurn(d.Cluster, d.rand, "node disk", d.Nodes...)
	if n.Agent != nil || d.Len() > d.Config.Topology.Replicas() || d.Cutter != nil {
		d.replaceNode(n, n.RemoveFiles)
		return
	}
	d.replaceNode(n, func() error { return os.RemoveAll(n.Store) })
}

func (d *drill) replaceNode(n *cluster.Node, removeFiles func() error) {
	d.crash(n.Index)
	if !d.mayLoseData(n.Index) {
		return
	}
	d.note("deleted its files")
	n.MarkLost()
	d.keep(removeFiles())
	d.undo = append(d.undo, func(ctx context.Context) error { return d.StartAsNewNode(ctx, n) })
	d.expectWrites()
}

func loseDatabaseDisk(d *drill) {
	n := d.Nodes[cluster.OneOf(d.rand, d.leader, d.far[0])]
	d.keep(n.Database().EndProcess(syscall.SIGKILL))
	if d.mayLoseData(n.Index) {
		d.note("deleted the data of %s", n.Database().Name)
		d.keep(os.RemoveAll(n.DatabaseDir()))
	}
	d.keep(n.Start())
	d.expectWrites()
}

// mayLoseData reports whether every shard has an in-sync copy on another node. The node's database must have stopped.
func (d *drill) mayLoseData(node int) bool {
	if node == d.witness {
		return true
	}
	st, err := d.Status(d.ctx, d.witness)
	needsNode := func(current *metapb.RangeDescriptor) bool { return !d.hasInSyncVoter(current, []int{node}) }
	return err == nil && !slices.ContainsFunc(cluster.DescriptorsOf(st, d.Group.ID), needsNode) &&
		!slices.ContainsFunc(d.Group.Shards, func(id shard.ID) bool { return d.Group.Descriptor(st, id) == nil })
}

func moveShard(d *drill) {
	movable := slices.DeleteFunc(d.voters(), func(i int) bool { return len(d.sparesFor(i)) == 0 })
	if len(movable) == 0 {
		d.operate("shard transfer %s --to %s", d.Group.ShardName(d.shard), d.nodeID(d.far[0]))
		return
	}
	from := cluster.OneOf(d.rand, movable...)
	d.move(from, cluster.OneOf(d.rand, d.sparesFor(from)...))
	d.waitUpTo(10 * time.Millisecond << d.rand.Int63n(8)) // the next fault of the round may hit any step
}

func (d *drill) voters() []int { return slices.Concat(d.near, d.far, []int{d.witness}) }

// sparesFor returns the nodes at the site of a node that have no replica of the shard.
func (d *drill) sparesFor(node int) []int {
	return slices.DeleteFunc(d.NodesIn(d.Zone(node)), func(i int) bool { return slices.Contains(d.voters(), i) })
}

// move starts to move a replica. The heal waits until the operation has ended.
func (d *drill) move(from, to int) {
	targets := []string{d.nodeID(to)}
	for _, i := range d.voters() {
		if i != from {
			targets = append(targets, d.nodeID(i))
		}
	}
	d.operate("shard move %s --to %s", d.Group.ShardName(d.shard), strings.Join(targets, ","))
	d.undo = slices.Insert(d.undo, 0, func(ctx context.Context) error {
		return cluster.Eventually(ctx, func(ctx context.Context) error {
			return endOperations(ctx, d.Cluster, changeResume)
		})
	})
}

// operate repeats a command until it succeeds. A chore may prevent that: a rollout forbids moves, and may itself wait
// for the end of the drill. So may a split or a merge that ends the shard.
func (d *drill) operate(format string, args ...any) {
	d.note("cairn "+format, args...)
	ctx, cancel := d.WithTimeout(d.ctx, failoverTimeout)
	defer cancel()
	earlierChores, id := d.ChoresEnded.Load(), d.Group.Route(d.shard).ID
	err := d.RetryCommand(ctx, d.rand, format, args...)
	if d.ChoresStarted.Load() == earlierChores && d.Group.Route(d.shard).ID == id {
		d.keep(err)
	}
}

// nodeID returns the ID of the latest node with an index.
func (d *drill) nodeID(node int) string {
	var latest uint64
	for id, i := range d.indexes {
		if i == node {
			latest = max(latest, id)
		}
	}
	return base.NodeID(latest).String()
}

// convert returns in the middle of the conversion in either direction, so that the next fault of the round hits it.
func convert(d *drill) {
	convertBack := func(ctx context.Context) error { return d.SetGroupPolicy(ctx, d.rand, cluster.TwoCopiesAndWitness) }
	awaitMajority := func(ctx context.Context) error {
		return cluster.Eventually(ctx, func(context.Context) error {
			if current := d.Audit.Descriptor(d.shard); desc.HasInSyncSet(current) {
				return fmt.Errorf("shard %d has not been converted to three copies: %v", d.shard, current)
			}
			return nil
		})
	}
	d.note("started the conversion to three copies")
	d.keep(d.SetGroupPolicy(d.ctx, d.rand, cluster.ThreeCopies))
	switch d.rand.Int63n(4) {
	case 0: // the operator turns back halfway
		d.undo = append(d.undo, convertBack)
	case 1:
		d.undo = append(d.undo, convertBack, awaitMajority)
	default:
		d.keep(errors.Join(awaitMajority(d.ctx), convertBack(d.ctx)))
		d.note("started the conversion back")
	}
	// Nodes take a moment to read the new policy.
	before := d.Audit.Descriptor(d.shard)
	d.awaitDescriptor(func(current *metapb.RangeDescriptor) bool { return current != before })
	d.waitUpTo(10 * time.Millisecond << d.rand.Int63n(8))
}
