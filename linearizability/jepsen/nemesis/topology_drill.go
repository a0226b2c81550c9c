package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// A drill is a sequence of faults that is aimed at one shard. Independent random faults rarely reach the states in
// which an in-sync set matters, such as the crash of a leader while a copy joins. This file has the steps of drills.
// They collect their errors in err.
type drill struct {
	*cluster.Cluster
	ctx     context.Context
	rand    *base.Rand
	shard   shard.ID
	indexes map[uint64]int // by node ID

	// The nodes of the shard at the start of the drill.
	leader, witness int
	near, far       []int // the copies at the leader's site, including the leader, and those at the other site

	steps []string
	undo  []HealFunc
	err   error
}

// runDrill returns a nemesis that plays a drill on a random shard of a healthy cluster.
func runDrill(play func(*drill)) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		d := &drill{Cluster: c, ctx: ctx, rand: r, shard: cluster.OneOf(r, c.Group.Shards...)}
		if err := cluster.Eventually(ctx, d.findReplicas); err != nil {
			return "", nil, err
		}
		d.note("%s leads shard %d", c.Nodes[d.leader].Name, d.shard)
		play(d)
		return strings.Join(d.steps, "; "), d.heal, d.err
	}
}

func (d *drill) findReplicas(ctx context.Context) error {
	st, err := d.Status(ctx, d.RandomNode(d.rand))
	if err == nil {
		err = errors.Join(cluster.CheckCopiesComplete(st), d.CheckTopology(st))
	}
	if err != nil {
		return err
	}
	current := d.Group.Descriptor(st, d.shard)
	if current == nil {
		return fmt.Errorf("the status lacks shard %d", d.shard)
	}
	d.indexes = d.NodeIndexes(st)
	d.leader = d.indexes[current.ShardLeader.GetNodeId()]
	for _, r := range current.Replicas {
		switch i := d.indexes[r.NodeId]; {
		case r.Kind == desc.Witness:
			d.witness = i
		case r.Kind == desc.Observer:
		case d.Zone(i) == d.Zone(d.leader):
			d.near = append(d.near, i)
		default:
			d.far = append(d.far, i)
		}
	}
	return nil
}

func (d *drill) heal(ctx context.Context) (err error) {
	for _, undo := range slices.Backward(d.undo) {
		err = errors.Join(err, undo(ctx))
	}
	return err
}

// note adds a step to the description of the drill.
func (d *drill) note(format string, args ...any) {
	d.steps = append(d.steps, fmt.Sprintf(format, args...))
	d.Logger.Info("drill", "step", d.steps[len(d.steps)-1])
}

func (d *drill) keep(err error) { d.err = errors.Join(d.err, err) }

func (d *drill) violate(property string, err error) {
	d.RecordViolation(property, "%s: %v", strings.Join(d.steps, "; "), err)
}

// inject begins a fault, which lasts until the heal of the drill or a call of end.
func (d *drill) inject(begin BeginFunc) (end func()) {
	what, heal, err := begin(d.ctx, d.Cluster, d.rand)
	d.note("%s", what)
	d.keep(err)
	d.undo = append(d.undo, heal)
	return func() {
		d.note("healed (%s)", what)
		d.keep(heal(d.ctx))
	}
}

func these(nodes ...int) chooseNodes {
	return func(context.Context, *cluster.Cluster, *base.Rand) ([]int, error) { return nodes, nil }
}

func (d *drill) crash(nodes ...int) (restart func()) { return d.inject(crash(these(nodes...))) }

// lose kills or isolates some machines, or cuts their power.
func (d *drill) lose(nodes ...int) (end func()) {
	ways := []BeginFunc{crash(these(nodes...))}
	if d.CanCutLinks() {
		ways = append(ways, cut(isolated(these(nodes...))))
	}
	if d.Machines != nil {
		ways = append(ways, cutPower(these(nodes...)))
	}
	return d.inject(cluster.OneOf(d.rand, ways...))
}

// disturbPort applies a rule to the database's connections between some nodes and all others.
func (d *drill) disturbPort(rule virtual.PortRule, nodes ...int) (end func()) {
	return d.inject(disturbDatabasePort(rule, isolated(these(nodes...))))
}

// waitUpTo sleeps for a random time below a limit.
func (d *drill) waitUpTo(limit time.Duration) {
	cluster.Sleep(d.ctx, time.Duration(d.rand.Int63n(int64(limit))))
}

// await reports whether the replica on a node reaches one of the given states soon.
func (d *drill) await(node int, states ...metapb.SyncState) bool {
	matches := func(r *metapb.Replica) bool { return d.indexes[r.NodeId] == node && slices.Contains(states, r.Sync) }
	return d.awaitDescriptor(func(current *metapb.RangeDescriptor) bool {
		return slices.ContainsFunc(current.GetReplicas(), matches)
	})
}

// awaitDescriptor reports whether the index publishes a matching descriptor of the shard within failoverTimeout.
func (d *drill) awaitDescriptor(matches func(*metapb.RangeDescriptor) bool) bool {
	ctx, cancel := d.WithTimeout(d.ctx, failoverTimeout)
	defer cancel()
	for !matches(d.Audit.Descriptor(d.shard)) {
		if !cluster.Sleep(ctx, cluster.PauseRefused) {
			return false
		}
	}
	return true
}

// drillPause is the pause between the writes of keepWriting. It is short, so that a lagging copy lacks some write.
const drillPause = 40 * time.Millisecond

// keepWriting writes to the shard in the background. stop waits for the outcome of the last write.
func (d *drill) keepWriting() (stop func()) {
	running, cancel := context.WithCancel(d.ctx)
	var writer sync.WaitGroup
	writer.Go(func() {
		for ; running.Err() == nil; cluster.Sleep(running, drillPause) {
			_ = d.Audit.Write(d.ctx, d.shard) // only acknowledged writes matter
		}
	})
	return func() {
		cancel()
		writer.Wait()
	}
}

// expectWrites records a violation unless the shard accepts writes soon. It reports whether the shard did.
func (d *drill) expectWrites() bool {
	if d.Config.Topology.NeedsAllCopies() {
		cluster.Sleep(d.ctx, observationTime)
		return false
	}
	_, err := measureOutage(d.ctx, d.Cluster, d.shard, failoverTimeout)
	if err != nil {
		d.violate("an in-sync copy with a quorum serves", err)
	}
	return err == nil
}

// expectWritesWithout is expectWrites for a shard that may have had all its in-sync copies on the lost nodes.
func (d *drill) expectWritesWithout(lost ...int) {
	if _, err := measureOutage(d.ctx, d.Cluster, d.shard, d.takeoverTime()); err != nil &&
		d.isInSyncWithout(d.shard, lost) {
		d.expectWrites()
	}
}

// isInSyncWithout reports whether the witness knows an in-sync voter of a shard on some other node.
func (d *drill) isInSyncWithout(id shard.ID, lost []int) bool {
	st, err := d.Status(d.ctx, d.witness)
	return err == nil && d.hasInSyncVoter(d.Group.Descriptor(st, id), lost)
}

func (d *drill) hasInSyncVoter(current *metapb.RangeDescriptor, lost []int) bool {
	return slices.ContainsFunc(current.GetReplicas(), func(r *metapb.Replica) bool {
		return r.Sync == desc.InSync && cluster.IsSettled(r) && !slices.Contains(lost, d.indexes[r.NodeId])
	})
}

// expectNoWrites records a violation of a property if the shard accepts a write within takeoverTime.
func (d *drill) expectNoWrites(property string) {
	ctx, cancel := d.WithTimeout(d.ctx, d.takeoverTime())
	defer cancel()
	if d.Audit.WriteEventually(ctx, d.shard) == nil {
		d.violate(property, errors.New("a write succeeded"))
	}
}

// takeoverTime is usually enough for the remaining nodes to elect a leader.
func (d *drill) takeoverTime() time.Duration {
	return 4*time.Second + d.FailoverAfter()
}
