package nemesis

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/chore"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/node/membership"
)

// OfOperators imitate operators who change the cluster.
func OfOperators() []Nemesis {
	needs := []cluster.Capability{cluster.Virtual}
	return []Nemesis{
		{Name: "meddle", Class: membershipClass, Needs: needs, Begin: meddle,
			About: "operators repeat, overlap, interrupt and cancel commands that change nodes, ranges and policies"},
		{
			Name:  "restart-all",
			Class: membershipClass,
			Needs: needs,
			Begin: withoutClientErrors("restart-all", restartAll),
			About: "runs cairn restart --all",
		},
		{Name: "alarm", Class: membershipClass, Needs: needs, Begin: raiseAlarm,
			About: "raises the alarm NOSPACE, and disarms it"},
		{Name: "foreign-node", Class: membershipClass, Needs: needs, Begin: exclusive(foreignNode),
			About: "a node of another cluster takes the address of a stopped node"},
	}
}

// meddler is the state of the nemesis meddle.
type meddler struct {
	cluster *cluster.Cluster
	// victim is the only node that may be decommissioned or removed, so that the others keep all data.
	victim   *cluster.Node
	victimID uint64
}

// meddle runs random commands until the heal, which undoes them. The commands may fail, but must do no lasting harm.
func meddle(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	m := &meddler{cluster: c, victim: cluster.OneOf(r, c.Nodes...)}
	record, err := c.NodeRecord(ctx, m.victim)
	if err != nil {
		return "", nil, err
	}
	m.victimID = record.NodeId
	m.victim.SetMayLeave(true)
	work, stop := context.WithCancel(context.WithoutCancel(ctx))
	var operators sync.WaitGroup
	own := base.NewRand(r.Uint64())
	operators.Go(func() {
		if cluster.OneIn(own, 2) { // the claims of commands can be checked only while a single operator works
			_ = chore.ChangeNode(m.victim).Run(work, c, own) // a chore may fail during a fault
		}
		c.OperationsMeddled.Store(true)
		for range 2 {
			r := base.NewRand(own.Uint64())
			operators.Go(func() { m.runCommands(work, r) })
		}
	})
	// Wait a moment, so that the next fault hits operations that are in progress.
	cluster.Sleep(ctx, time.Duration(r.Int63n(int64(4*time.Second))))
	finish := cluster.OneIn(r, 2)
	return "operators run random commands; " + m.victim.Name + " may leave", func(ctx context.Context) error {
		stop()
		operators.Wait()
		return m.undo(ctx, finish)
	}, nil
}

func (m *meddler) runCommands(ctx context.Context, r *base.Rand) {
	for cluster.Sleep(ctx, time.Duration(r.Int63n(int64(time.Second)))) {
		commandCtx, interrupt := context.WithTimeout(ctx, 10*time.Millisecond<<r.Int63n(12))
		_, _ = m.cluster.RunCLI(commandCtx, r, "%s", m.drawCommand(ctx, r)) // many commands are refused
		interrupt()
	}
}

// meddledShards is the number of shards that meddle moves and pauses.
const meddledShards = 3

// meddledPolicies are the settings that meddle changes.
var meddledPolicies = map[string][]string{
	"replicas":       {"3", "5"},
	"constraints":    {"~zone=z1", "-zone=z2", "+zone=z3:1"},
	"leaders":        {"+zone=z1", "-zone=z3"},
	"balance":        {"on", "off"},
	"moves_per_node": {"1", "4"},
	"snapshot_rate":  {"1MiB", "64MiB"},
}

func (m *meddler) drawCommand(ctx context.Context, r *base.Rand) string {
	c, victim := m.cluster, fmt.Sprint("n", m.victimID)
	three := strings.ReplaceAll(c.Names(cluster.DrawNodes(c, r, cluster.Zones)), " ", "")
	node, _, _ := strings.Cut(three, ",")
	key := cluster.OneOf(r, policyKeys()...)
	wait := cluster.OneOf(r, "", " --wait --timeout 20s", " --dry-run")
	someRange := uint64(1 + r.Int63n(4))
	if d, err := drawRange(ctx, c, r); err == nil && d != nil && cluster.OneIn(r, 2) {
		someRange = d.RangeId
	}
	lines := []string{
		"node cordon " + node, "node uncordon " + node, "node drain " + node + wait, "node drain " + victim + wait,
		"node decommission " + victim + wait, "node recommission " + victim, "node safe-to-stop --hold 5s " + node,
		"node rm " + victim + " --yes-it-is-dead " + victim,
		"restart --nodes " + node + " " + cluster.QuickRollout + wait, "restart --all " + cluster.QuickRollout + wait,
		fmt.Sprint("range move --range ", someRange, " --to ", three, wait),
		fmt.Sprint("range transfer --range ", someRange, " --to ", node),
		"policy set " + key + "=" + cluster.OneOf(r, meddledPolicies[key]...), "policy set " + key + "=default",
	}
	if c.Group != nil {
		shard := c.Group.ShardName(cluster.OneOf(r, c.Group.Shards[:meddledShards]...))
		lines = append(lines, "shard move "+shard+" --to "+three+wait, "shard transfer "+shard+" --to "+node,
			"shard pause "+shard, "shard resume "+shard)
	}
	soon, cancel := c.WithTimeout(ctx, time.Second)
	defer cancel()
	// If the operations cannot be listed, fall back to the other commands.
	if ops, _ := c.RunningOperations(soon); len(ops) > 0 && cluster.OneIn(r, 3) {
		return fmt.Sprint("op ", cluster.OneOf(r, "pause", "resume", "resume", "cancel", "show"), " ",
			cluster.OneOf(r, ops...).OpId)
	}
	return cluster.OneOf(r, lines...)
}

// finishTimeout is the time that operations get to end, before the heal of meddle cancels them.
const finishTimeout = 20 * time.Second

// undo ends all operations, resets the policies, and makes all nodes ordinary members again. If finish is set, the
// operations get some time to complete before they are canceled.
func (m *meddler) undo(ctx context.Context, finish bool) error {
	c, r := m.cluster, base.NewRand(m.victimID)
	if finish {
		soon, cancel := c.WithTimeout(ctx, finishTimeout)
		// Some operations can never complete. They are canceled below.
		_ = cluster.Eventually(soon, func(ctx context.Context) error { return endOperations(ctx, c, changeResume) })
		cancel()
	}
	resetPolicies := "policy set " + strings.Join(policyKeys(), "=default ") + "=default"
	// Undo everything twice: an interrupted command may take effect after the first pass, because a node may still be
	// executing its request.
	for pass := 0; pass < 2 && cluster.Sleep(ctx, time.Duration(pass)*c.ScaleTimeout(cluster.ChangeTimeout)); pass++ {
		if err := errors.Join(c.RetryCommand(ctx, r, "%s", resetPolicies), resumeShards(ctx, c, r)); err != nil {
			return err
		}
		err := cluster.Eventually(ctx, func(ctx context.Context) error { // a rollback may wait for a drained node
			return errors.Join(endOperations(ctx, c, changeCancel), m.restoreNodes(ctx))
		})
		if err != nil {
			return err
		}
	}
	m.victim.SetMayLeave(false)
	return ctx.Err()
}

// resumeShards resumes the shards that meddle may have paused.
func resumeShards(ctx context.Context, c *cluster.Cluster, r *base.Rand) (err error) {
	for i := 0; c.Group != nil && i < meddledShards && err == nil; i++ {
		err = cluster.Eventually(ctx, func(ctx context.Context) error {
			return cluster.OnlyError(c.RunCLI(ctx, r, "shard resume %s", c.Group.ShardName(c.Group.Shards[i])))
		})
	}
	return err
}

func policyKeys() []string { return slices.Sorted(maps.Keys(meddledPolicies)) }

const (
	changeResume = clusterpb.OperationChange_OPERATION_CHANGE_RESUME
	changeCancel = clusterpb.OperationChange_OPERATION_CHANGE_CANCEL
)

// endOperations resumes or cancels each active operation. It returns nil only if no operation was active, so that
// callers can retry until all have ended.
func endOperations(ctx context.Context, c *cluster.Cluster, change clusterpb.OperationChange) error {
	c.OperationsMeddled.Store(true)
	ops, err := c.RunningOperations(ctx)
	for _, op := range slices.DeleteFunc(ops, cluster.OperationEnded) {
		refusal := c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
			_, err := cl.ChangeOperation(ctx, &clusterpb.ChangeOperationRequest{OpId: op.OpId, Change: change})
			return err
		})
		err = errors.Join(err, refusal, fmt.Errorf("operation %d does not end: %s", op.OpId, cluster.OpText(op)))
	}
	if err != nil {
		cluster.Sleep(ctx, time.Second)
	}
	return err
}

// restoreNodes recommissions and uncordons all nodes. If the victim has left, a new node takes its place.
func (m *meddler) restoreNodes(ctx context.Context) error {
	c := m.cluster
	for _, n := range c.Nodes {
		var refused *cluster.Refusal
		record, err := c.NodeRecord(ctx, n)
		if err == nil && record.State == metapb.NodeState_NODE_STATE_LEAVING {
			err = c.ChangeNode(ctx, record.NodeId, clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION)
			if errors.As(err, &refused) {
				record, err = c.NodeRecord(ctx, n) // the node may have just left
			}
		}
		if err == nil {
			err = c.ChangeNode(ctx, record.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON)
		}
		if err != nil && n == m.victim && c.HasLeft(ctx, m.victimID) {
			err = c.Rejoin(ctx, n)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return nil
}

// restartAll starts a rolling restart. The heal waits for its end.
func restartAll(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	var op struct{ ID uint64 }
	earlierChores := c.ChoresEnded.Load()
	err := c.RunCLIJSON(ctx, r, &op, "restart --all %s", cluster.QuickRollout)
	if err != nil {
		whyRefused, err := c.RecordOutcome("restart-all", &cluster.Refusal{Why: err.Error()})
		return whyRefused, func(ctx context.Context) error {
			return cluster.Eventually(ctx, func(ctx context.Context) error {
				return endOperations(ctx, c, changeCancel)
			})
		}, err
	}
	_, _ = c.RecordOutcome("restart-all", nil) // counting a success cannot fail
	return "started a rolling restart", func(ctx context.Context) error {
		// The timeout is long, because the restart may have to wait for the rollouts of a chore.
		ctx, cancel := c.WithTimeout(context.WithoutCancel(ctx), cluster.ChoreTimeout)
		defer cancel()
		got, err := c.WatchOperation(ctx, op.ID, cluster.OperationEnded)
		// The load of a chore can slow the clients down for long. The rollout's gate is then right to stop the
		// restart.
		slowedByChore := c.ChoresStarted.Load() > earlierChores && strings.Contains(got.GetOutcome(), "former latency")
		done := got.GetState() == metapb.OperationState_OPERATION_STATE_DONE
		if err == nil && !done && !slowedByChore && c.IsOnlyNemesis() {
			c.RecordViolation("planned work succeeds", "%s", cluster.OpText(got))
		}
		return err
	}, nil
}

// raiseAlarm raises NOSPACE. After the disarm has returned, no node may refuse a write for that reason.
func raiseAlarm(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	record, err := c.NodeRecord(ctx, cluster.OneOf(r, c.Nodes...))
	if err != nil {
		return "", nil, err
	}
	change := func(ctx context.Context, action pb.AlarmRequest_AlarmAction) error {
		return cluster.Eventually(ctx, func(ctx context.Context) error {
			return c.CallKV(ctx, cluster.OneOf(r, c.Nodes...), func(ctx context.Context, k *cluster.NodeConn) error {
				req := &pb.AlarmRequest{Action: action, MemberID: record.NodeId, Alarm: pb.AlarmType_NOSPACE}
				_, err := pb.NewMaintenanceClient(k.Conn).Alarm(ctx, req)
				return err
			})
		})
	}
	err = change(ctx, pb.AlarmRequest_ACTIVATE)
	cluster.Sleep(ctx, 2*time.Second) // let all nodes learn of the alarm
	return "raised NOSPACE", func(ctx context.Context) error {
		if err := change(ctx, pb.AlarmRequest_DEACTIVATE); err != nil {
			return err
		}
		for _, n := range c.Nodes {
			err := c.CallKV(ctx, n, func(ctx context.Context, k *cluster.NodeConn) error {
				_, err := k.Call(ctx, &pb.PutRequest{Key: []byte("alarm")})
				return err
			})
			if err != nil && c.IsOnlyNemesis() {
				c.RecordViolation("no failed request", "a put at %s after the alarm was disarmed: %v", n.Name, err)
			}
		}
		return nil
	}, err
}

// foreignNode stops a node, and starts a cluster of one node at its address. Clients are cut off from this foreign
// node, because they could not tell the clusters apart. The other nodes must ignore it, even while they have no quorum.
func foreignNode(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	order := cluster.DrawNodes(c, r, c.Len())
	n, paused := c.Nodes[order[0]], order[1:1+cluster.OneOf(r, 0, c.Len()/2, c.Len()/2)]
	foreign := c.NewSoloNode(n.Index, n.ClientAddr, c.NewPath("foreign"))
	foreign.Args = append(foreign.Args, "--bootstrap-expect", "1")
	hidden := linksBetween([]int{cluster.Clients}, order[:1])
	// The foreign node creates no cluster if the other nodes reach it while it listens for them.
	peers := linksBetween(order[1:], order[:1])
	err := errors.Join(n.Stop(), hidden.each(c.Cut), peers.each(c.Cut), foreign.Start())
	cluster.Sleep(ctx, membership.SoleFounderListenTime+time.Second)
	err = errors.Join(err, peers.each(c.Mend))
	for _, i := range paused {
		err = errors.Join(err, c.Pause(i))
	}
	// Nodes look for their cluster only after a while.
	cluster.Sleep(ctx, time.Duration(r.Int63n(int64(10*time.Second))))
	what := fmt.Sprintf("started another cluster in place of %s, and paused [%s]", n.Name, c.Names(paused))
	return what, func(context.Context) (err error) {
		for _, i := range paused {
			err = errors.Join(err, c.Resume(i))
		}
		return errors.Join(err, foreign.Stop(), errors.Join(foreign.Problems()...), hidden.each(c.Mend), n.Start())
	}, err
}
