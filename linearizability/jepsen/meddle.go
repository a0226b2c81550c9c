package jepsen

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
)

// operatorNemeses imitate operators who change the cluster.
func operatorNemeses() []Nemesis {
	needs := []Capability{Virtual}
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

// quickRollout are the flags that make a rollout take seconds.
const quickRollout = "--bake 3s --settle 1s --deadline 1m"

// meddler is the state of the nemesis meddle.
type meddler struct {
	cluster *Cluster
	// victim is the only node that may be decommissioned or removed, so that the others keep all data.
	victim   *Node
	victimID uint64
}

// meddle runs random commands until the heal, which undoes them. The commands may fail, but must do no lasting harm.
func meddle(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	m := &meddler{cluster: c, victim: oneOf(r, c.Nodes...)}
	record, err := c.nodeRecord(ctx, m.victim)
	if err != nil {
		return "", nil, err
	}
	m.victimID = record.NodeId
	m.victim.setMayLeave(true)
	work, stop := context.WithCancel(context.WithoutCancel(ctx))
	var operators sync.WaitGroup
	for range 2 {
		r := base.NewRand(r.Uint64())
		operators.Go(func() {
			for sleep(work, time.Duration(r.Int63n(int64(time.Second)))) {
				commandCtx, interrupt := context.WithTimeout(work, 10*time.Millisecond<<r.Int63n(12))
				_, _ = c.runCLI(commandCtx, r, "%s", m.drawCommand(work, r)) // many commands are refused
				interrupt()
			}
		})
	}
	// Wait a moment, so that the next fault hits operations that are in progress.
	sleep(ctx, time.Duration(r.Int63n(int64(4*time.Second))))
	finish := oneIn(r, 2)
	return "operators run random commands; " + m.victim.Name + " may leave", func(ctx context.Context) error {
		stop()
		operators.Wait()
		return m.undo(ctx, finish)
	}, nil
}

// setMayLeave permits the processes of a node to exit by themselves, because the node may have been removed.
func (n *Node) setMayLeave(yes bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.leaving = yes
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
	three := strings.ReplaceAll(c.names(drawNodes(c, r, zones)), " ", "")
	node, _, _ := strings.Cut(three, ",")
	key := oneOf(r, policyKeys()...)
	wait := oneOf(r, "", " --wait --timeout 20s", " --dry-run")
	someRange := uint64(1 + r.Int63n(4))
	if d, err := c.drawRange(ctx, r); err == nil && d != nil && oneIn(r, 2) {
		someRange = d.RangeId
	}
	lines := []string{
		"node cordon " + node, "node uncordon " + node, "node drain " + node + wait, "node drain " + victim + wait,
		"node decommission " + victim + wait, "node recommission " + victim, "node safe-to-stop --hold 5s " + node,
		"node rm " + victim + " --yes-it-is-dead " + victim,
		"restart --nodes " + node + " " + quickRollout + wait, "restart --all " + quickRollout + wait,
		fmt.Sprint("range move --range ", someRange, " --to ", three, wait),
		fmt.Sprint("range transfer --range ", someRange, " --to ", node),
		"policy set " + key + "=" + oneOf(r, meddledPolicies[key]...), "policy set " + key + "=default",
	}
	if c.group != nil {
		shard := c.group.shardName(oneOf(r, c.group.shards[:meddledShards]...))
		lines = append(lines, "shard move "+shard+" --to "+three+wait, "shard transfer "+shard+" --to "+node,
			"shard pause "+shard, "shard resume "+shard)
	}
	soon, cancel := c.withTimeout(ctx, time.Second)
	defer cancel()
	// If the operations cannot be listed, fall back to the other commands.
	if ops, _ := c.runningOperations(soon); len(ops) > 0 && oneIn(r, 3) {
		return fmt.Sprint("op ", oneOf(r, "pause", "resume", "resume", "cancel", "show"), " ", oneOf(r, ops...).OpId)
	}
	return oneOf(r, lines...)
}

// finishTimeout is the time that operations get to end, before the heal of meddle cancels them.
const finishTimeout = 20 * time.Second

// undo ends all operations, resets the policies, and makes all nodes ordinary members again. If finish is set, the
// operations get some time to complete before they are canceled.
func (m *meddler) undo(ctx context.Context, finish bool) error {
	c, r := m.cluster, base.NewRand(m.victimID)
	if finish {
		soon, cancel := c.withTimeout(ctx, finishTimeout)
		// Some operations can never complete. They are canceled below.
		_ = eventually(soon, func(ctx context.Context) error { return c.endOperations(ctx, changeResume) })
		cancel()
	}
	resetPolicies := "policy set " + strings.Join(policyKeys(), "=default ") + "=default"
	// Undo everything twice: an interrupted command may take effect after the first pass, because a node may still be
	// executing its request.
	for pass := 0; pass < 2 && sleep(ctx, time.Duration(pass)*c.scaleTimeout(changeTimeout)); pass++ {
		if err := errors.Join(c.retryCommand(ctx, r, "%s", resetPolicies), c.resumeShards(ctx, r)); err != nil {
			return err
		}
		err := eventually(ctx, func(ctx context.Context) error { // a rollback may wait for a drained node
			return errors.Join(c.endOperations(ctx, changeCancel), m.restoreNodes(ctx))
		})
		if err != nil {
			return err
		}
	}
	m.victim.setMayLeave(false)
	return ctx.Err()
}

// resumeShards resumes the shards that meddle may have paused.
func (c *Cluster) resumeShards(ctx context.Context, r *base.Rand) (err error) {
	for i := 0; c.group != nil && i < meddledShards && err == nil; i++ {
		err = eventually(ctx, func(ctx context.Context) error {
			return onlyError(c.runCLI(ctx, r, "shard resume %s", c.group.shardName(c.group.shards[i])))
		})
	}
	return err
}

func policyKeys() []string { return slices.Sorted(maps.Keys(meddledPolicies)) }

// retryCommand repeats a command until it succeeds.
func (c *Cluster) retryCommand(ctx context.Context, r *base.Rand, format string, args ...any) error {
	for {
		_, err := c.runCLI(ctx, r, format, args...)
		if err == nil || exitCode(err) == exitUsage || !sleep(ctx, time.Second) {
			return err
		}
	}
}

const (
	changeResume = clusterpb.OperationChange_OPERATION_CHANGE_RESUME
	changeCancel = clusterpb.OperationChange_OPERATION_CHANGE_CANCEL
)

// endOperations resumes or cancels each active operation. It returns nil only if no operation was active, so that
// callers can retry until all have ended.
func (c *Cluster) endOperations(ctx context.Context, change clusterpb.OperationChange) error {
	ops, err := c.runningOperations(ctx)
	for _, op := range slices.DeleteFunc(ops, operationEnded) {
		refusal := c.callAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
			_, err := cl.ChangeOperation(ctx, &clusterpb.ChangeOperationRequest{OpId: op.OpId, Change: change})
			return err
		})
		err = errors.Join(err, refusal, fmt.Errorf("operation %d does not end: %s", op.OpId, opText(op)))
	}
	if err != nil {
		sleep(ctx, time.Second)
	}
	return err
}

// restoreNodes recommissions and uncordons all nodes. If the victim has left, a new node takes its place.
func (m *meddler) restoreNodes(ctx context.Context) error {
	c := m.cluster
	for _, n := range c.Nodes {
		var refused *refusal
		record, err := c.nodeRecord(ctx, n)
		if err == nil && record.State == metapb.NodeState_NODE_STATE_LEAVING {
			err = c.changeNode(ctx, record.NodeId, clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION)
			if errors.As(err, &refused) {
				record, err = c.nodeRecord(ctx, n) // the node may have just left
			}
		}
		if err == nil {
			err = c.changeNode(ctx, record.NodeId, clusterpb.NodeChange_NODE_CHANGE_UNCORDON)
		}
		if err != nil && n == m.victim && c.hasLeft(ctx, m.victimID) {
			err = c.rejoin(ctx, n)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", n.Name, err)
		}
	}
	return nil
}

func (c *Cluster) hasLeft(ctx context.Context, node uint64) bool {
	all, _ := c.nodeRecords(ctx) // the caller reports an error anyway
	return slices.ContainsFunc(all, func(n *clusterpb.NodeInfo) bool {
		return n.Record.NodeId == node && hasLeftForGood(n.Record)
	})
}

// restartAll starts a rolling restart. The heal waits for its end.
func restartAll(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	var op struct{ ID uint64 }
	earlierChores := c.choresEnded.Load()
	err := c.runCLIJSON(ctx, r, &op, "restart --all %s", quickRollout)
	if err != nil {
		whyRefused, err := c.recordOutcome("restart-all", &refusal{err.Error()})
		return whyRefused, func(ctx context.Context) error {
			return eventually(ctx, func(ctx context.Context) error { return c.endOperations(ctx, changeCancel) })
		}, err
	}
	_, _ = c.recordOutcome("restart-all", nil) // counting a success cannot fail
	return "started a rolling restart", func(ctx context.Context) error {
		// The timeout is long, because the restart may have to wait for the rollouts of a chore.
		ctx, cancel := c.withTimeout(context.WithoutCancel(ctx), choreTimeout)
		defer cancel()
		got, err := c.watchOperation(ctx, op.ID, operationEnded)
		// The load of a chore can make one node slower than the others. The rollout's health gate is then right to stop
		// the restart.
		slowedByChore := c.choresStarted.Load() > earlierChores && strings.Contains(got.GetOutcome(), "former latency")
		done := got.GetState() == metapb.OperationState_OPERATION_STATE_DONE
		if err == nil && !done && !slowedByChore && c.isOnlyNemesis() {
			c.recordViolation("planned work succeeds", "%s", opText(got))
		}
		return err
	}, nil
}

// raiseAlarm raises NOSPACE. After the disarm has returned, no node may refuse a write for that reason.
func raiseAlarm(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	record, err := c.nodeRecord(ctx, oneOf(r, c.Nodes...))
	if err != nil {
		return "", nil, err
	}
	change := func(ctx context.Context, action pb.AlarmRequest_AlarmAction) error {
		return eventually(ctx, func(ctx context.Context) error {
			return c.callKV(ctx, oneOf(r, c.Nodes...), func(ctx context.Context, k *nodeConn) error {
				req := &pb.AlarmRequest{Action: action, MemberID: record.NodeId, Alarm: pb.AlarmType_NOSPACE}
				_, err := pb.NewMaintenanceClient(k.conn).Alarm(ctx, req)
				return err
			})
		})
	}
	err = change(ctx, pb.AlarmRequest_ACTIVATE)
	sleep(ctx, 2*time.Second) // let all nodes learn of the alarm
	return "raised NOSPACE", func(ctx context.Context) error {
		if err := change(ctx, pb.AlarmRequest_DEACTIVATE); err != nil {
			return err
		}
		for _, n := range c.Nodes {
			err := c.callKV(ctx, n, func(ctx context.Context, k *nodeConn) error {
				_, err := k.call(ctx, &pb.PutRequest{Key: []byte("alarm")})
				return err
			})
			if err != nil && c.isOnlyNemesis() {
				c.recordViolation("no failed request", "a put at %s after the alarm was disarmed: %v", n.Name, err)
			}
		}
		return nil
	}, err
}

// callKV calls do with a new connection to a node.
func (c *Cluster) callKV(ctx context.Context, n *Node, do func(context.Context, *nodeConn) error) error {
	ctx, cancel := c.withTimeout(ctx, changeTimeout)
	defer cancel()
	k, err := c.dial(ctx, n.ClientAddr, defaultKeyspace())
	if err != nil {
		return err
	}
	defer k.close()
	return do(ctx, k)
}

// foreignNode stops a node, and starts a cluster of one node at its address. Clients are cut off from this foreign
// node, because they could not tell the clusters apart. The other nodes must ignore it, even while they have no quorum.
func foreignNode(ctx context.Context, c *Cluster, r *base.Rand) (string, healFunc, error) {
	order := drawNodes(c, r, c.Len())
	n, paused := c.Nodes[order[0]], order[1:1+oneOf(r, 0, c.Len()/2, c.Len()/2)]
	foreign := c.newSoloNode(n.Index, n.ClientAddr, c.newPath("foreign"))
	foreign.args = append(foreign.args, "--bootstrap-expect", "1")
	hidden := linksBetween([]int{Clients}, order[:1])
	err := errors.Join(n.stop(), hidden.each(c.Cut), foreign.start())
	for _, i := range paused {
		err = errors.Join(err, c.Pause(i))
	}
	sleep(ctx, time.Duration(r.Int63n(int64(10*time.Second)))) // nodes look for their cluster only after a while
	what := fmt.Sprintf("started another cluster in place of %s, and paused [%s]", n.Name, c.names(paused))
	return what, func(context.Context) (err error) {
		for _, i := range paused {
			err = errors.Join(err, c.Resume(i))
		}
		return errors.Join(err, foreign.stop(), errors.Join(foreign.problems()...), hidden.each(c.Mend), n.start())
	}, err
}

// newSoloNode returns a node that does not belong to the cluster. It runs on the machine with the given index.
func (c *Cluster) newSoloNode(machine int, address, store string) *Node {
	host := c.allNodes()[machine]
	return &Node{
		Name:          host.Name + "-solo",
		ClientAddr:    address,
		Dir:           store,
		Log:           store + ".log",
		binary:        c.binary,
		store:         store,
		env:           host.env,
		commandPrefix: host.commandPrefix,
		args:          append([]string{"start", "--store", store, "--advertise", address}, c.securityFlags()...),
	}
}
