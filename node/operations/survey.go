package operations

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/sysrecords"
)

// surveyor finds out the state of the ranges, by reading the index and asking the nodes. It changes nothing.
type surveyor struct{ cfg *Config }

// cluster is an approximately consistent view of the cluster, against which requests are checked. It combines the
// stored descriptors, node records and policies with the nodes' reports on their ranges.
type cluster struct {
	nodes       []*metapb.NodeRecord
	unreachable map[uint64]string // nodes that do not respond, with the reason
	health      map[uint64]*metapb.NodeHealth
	onHold      []uint64
	keyspaces   []*metapb.KeyspaceRecord
	names       map[base.KeyspaceID]string
	ranges      []rangeState
	policies    []*metapb.PolicyRecord
}

// rangeState is the state of a range.
type rangeState struct {
	*metapb.RangeDescriptor
	leader uint64 // 0 if unknown
	rate   float64
	bytes  int64
	needs  []allocator.Need
	up     []base.NodeID // nodes whose replicas have answered
	behind []base.NodeID
	unfit  []base.NodeID // copies of a shard to which its leader would not hand over
	faults map[base.NodeID]allocator.Fault

	minCopies int // number of copies that must stay in sync when nodes stop
}

// survey collects the state of the cluster. A healthy voter seems to be behind for a moment while a shard is handed
// over or a range moves, and a large cluster always has such voters. So survey samples repeatedly for up to
// catchUpWait, and a voter on a reachable node counts as behind only if every sample shows it behind.
func (s surveyor) survey(ctx context.Context, r *records) (*cluster, error) {
	c, err := s.sample(ctx, r)
	for deadline := time.Now().Add(catchUpWait); err == nil && c.catchingUp() && time.Now().Before(deadline); {
		select {
		case <-time.After(catchUpPoll):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		earlier := c
		if c, err = s.sample(ctx, r); err == nil {
			c.keepCaughtUp(earlier)
		}
	}
	return c, err
}

// catchingUp reports whether a voter on a reachable node is behind.
func (c *cluster) catchingUp() bool {
	for i := range c.ranges {
		r := &c.ranges[i]
		for _, p := range r.Replicas {
			_, silent := c.unreachable[p.NodeId]
			if !silent && p.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER &&
				slices.Contains(r.behind, base.NodeID(p.NodeId)) {
				return true
			}
		}
	}
	return false
}

// keepCaughtUp counts the replicas that had caught up in an earlier sample as caught up, if their nodes are still
// reachable.
func (c *cluster) keepCaughtUp(earlier *cluster) {
	before := make(map[uint64]*rangeState, len(earlier.ranges))
	for i := range earlier.ranges {
		before[earlier.ranges[i].RangeId] = &earlier.ranges[i]
	}
	for i := range c.ranges {
		r := &c.ranges[i]
		if old := before[r.RangeId]; old != nil {
			r.behind = slices.DeleteFunc(r.behind, func(n base.NodeID) bool {
				_, silent := c.unreachable[uint64(n)]
				return !silent && desc.ReplicaOn(old.RangeDescriptor, n) != nil && !slices.Contains(old.behind, n)
			})
		}
	}
}

// sample reads the index, and asks all nodes once.
func (s surveyor) sample(ctx context.Context, r *records) (*cluster, error) {
	c := &cluster{
		nodes:       r.nodes,
		unreachable: map[uint64]string{},
		health:      map[uint64]*metapb.NodeHealth{},
		names:       map[base.KeyspaceID]string{},
		onHold:      operation.NodesOnHold(r.ops),
	}
	var err error
	c.policies, err = sysrecords.Policies(ctx, s.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	c.keyspaces, err = sysrecords.Keyspaces(ctx, s.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	for _, k := range c.keyspaces {
		c.names[base.KeyspaceID(k.KeyspaceId)] = k.Name
	}
	err = s.eachRange(ctx, func(d *metapb.RangeDescriptor) bool {
		c.ranges = append(c.ranges, rangeState{RangeDescriptor: d})
		return true
	})
	if err != nil {
		return nil, err
	}
	s.cfg.Cluster.WantAllHealth(base.HeartbeatTimeout)
	health, _, _ := s.cfg.Cluster.Health()
	for _, h := range health {
		c.health[h.NodeId] = h
	}
	st := s.cfg.Status(ctx)
	var reachable []uint64
	for _, n := range st.GetNodes() {
		if n.Reachable {
			reachable = append(reachable, n.Node.GetNodeId())
		}
	}
	c.addStatus(st, s.sizes(ctx, reachable, base.KeyspaceRoot, base.KeyspaceMeta))
	return c, ctx.Err()
}

// leaderships returns the number of ranges that each node leads. If withExamples is set, it also names a few of these
// ranges.
func (s surveyor) leaderships(ctx context.Context, nodes []uint64, withExamples bool) map[uint64]operation.Leads {
	answers := make([]operation.Leads, len(nodes))
	var g errgroup.Group
	g.SetLimit(StatusFanout)
	for i, id := range nodes {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, StatusTimeout)
			defer cancel()
			st, err := s.cfg.Cluster.NodeStatus(ctx, base.NodeID(id), withExamples)
			if err != nil {
				answers[i].NoAnswer = err.Error()
				return nil
			}
			answers[i] = leadsFromStatus(st)
			return nil
		})
	}
	_ = g.Wait() // each answer carries its own error
	out := make(map[uint64]operation.Leads, len(nodes))
	for i, id := range nodes {
		out[id] = answers[i]
	}
	return out
}

func leadsFromStatus(st *clusterpb.NodeStatusResponse) operation.Leads {
	l := operation.Leads{Ranges: st.GetStore().GetLeaders()}
	for _, r := range st.Replicas {
		if r.Leader && len(l.Examples) < operation.MaxExamples {
			l.Examples = append(l.Examples, r.Descriptor_.GetRangeId())
		}
	}
	return l
}

// addStatus adds the nodes' reports. A range of unknown size gets the mean size.
func (c *cluster) addStatus(st *clusterpb.StatusResponse, sizes map[uint64]size) {
	for _, n := range st.GetNodes() {
		if !n.Reachable {
			c.unreachable[n.Node.GetNodeId()] = n.Error
		}
	}
	reports := make(map[uint64]*clusterpb.RangeEntry, len(st.GetRanges()))
	for _, e := range st.GetRanges() {
		reports[e.Descriptor_.GetRangeId()] = e
	}
	mean := c.meanBytes()
	for i := range c.ranges {
		r := &c.ranges[i]
		if size, ok := sizes[r.RangeId]; ok {
			r.bytes, r.needs = size.bytes, size.needs
		} else {
			r.bytes = mean
		}
		e := reports[r.RangeId]
		if r.Shard != nil && e.GetDescriptor_().GetGeneration() > r.Generation {
			r.RangeDescriptor = e.Descriptor_ // the index may not have the latest in-sync set yet
		}
		r.minCopies = int(r.Shard.GetMinCopies())
		r.leader, r.rate = e.GetLeaderNode(), e.GetRate()
		reported := scheduler.ReportedRange(r.RangeDescriptor, e)
		r.behind, r.faults = reported.Behind, reported.Faults
		for _, p := range e.GetReplicas() {
			if p.Reachable {
				r.up = append(r.up, base.NodeID(p.Node))
			}
			if p.Unfit {
				r.unfit = append(r.unfit, base.NodeID(p.Node))
			}
		}
	}
}

// meanBytes returns the mean size of a replica according to the nodes, or 0 if unknown.
func (c *cluster) meanBytes() int64 {
	var bytes, replicas uint64
	for _, h := range c.health {
		bytes += h.GetLoad().GetBytes()
		replicas += h.GetLoad().GetReplicas()
	}
	return int64(bytes / max(replicas, 1))
}

// snapshot returns the cluster in the form that the planner takes. A node on hold counts as cordoned. That includes
// the batch of a rollout that is baking, which the schedulers already use again.
func (c *cluster) snapshot() *allocator.Snapshot {
	s := allocator.NewSnapshot()
	s.SetPolicy(scheduler.Policies(c.policies, c.descriptors()...))
	for _, n := range scheduler.PlannerNodes(c.nodes, slices.Collect(maps.Values(c.health)), nil /* ops */) {
		if slices.Contains(c.onHold, uint64(n.ID)) {
			n.Cordoned = true
			n.Suspected = 0 // the stop is planned, so the node's replicas are not replaced
		}
		s.SetNode(n)
	}
	for i := range c.ranges {
		s.Put(c.ranges[i].forPlanner())
	}
	return s
}

func (c *cluster) descriptors() (all []*metapb.RangeDescriptor) {
	for i := range c.ranges {
		all = append(all, c.ranges[i].RangeDescriptor)
	}
	return all
}

func (r *rangeState) forPlanner() allocator.Range {
	out := scheduler.PlannerRange(r.RangeDescriptor)
	out.Needs = r.needs
	if out.MinCopies > 0 {
		out.MinCopies = max(1, r.minCopies)
	}
	out.Leader, out.Bytes, out.Load, out.Behind = base.NodeID(r.leader), r.bytes, r.rate, r.behind
	out.Faults, out.Declined = r.faults, r.unfit
	return out
}

// keyspaceName returns the name of a keyspace.
func (c *cluster) keyspaceName(ks base.KeyspaceID) string {
	if n := c.names[ks]; n != "" {
		return n
	}
	return ks.String()
}

// describeSteps describes what an operation will do. marked lists the node records that are updated when op starts.
func (c *cluster) describeSteps(op *metapb.Operation, marked []*metapb.NodeRecord) (out []string) {
	replicas, leaders, bytes := 0, 0, int64(0)
	var currentNodes []uint64
	for i := range c.ranges {
		r := &c.ranges[i]
		for _, p := range r.Replicas {
			if slices.Contains(op.Nodes, p.NodeId) {
				replicas, bytes = replicas+1, bytes+r.bytes
			}
			if r.RangeId == op.RangeId && p.Kind != desc.Observer {
				currentNodes = append(currentNodes, p.NodeId)
			}
		}
		if slices.Contains(op.Nodes, r.leader) {
			leaders++
		}
	}
	names := operation.FormatNodes(op.Nodes)
	switch op.Kind {
	case metapb.OperationKind_OPERATION_KIND_DRAIN:
		out = append(out, fmt.Sprintf("place nothing new on %s", names),
			fmt.Sprintf("transfer %s to other voters", plural(leaders, "leader", "leaders")))
	case metapb.OperationKind_OPERATION_KIND_DECOMMISSION:
		out = append(out, fmt.Sprintf("mark %s as leaving", names),
			fmt.Sprintf("move about %d MiB in %s to other nodes", bytes>>20, plural(replicas, "replica", "replicas")),
			fmt.Sprintf("remove %s from the cluster", names))
	case metapb.OperationKind_OPERATION_KIND_RELOCATE:
		for _, id := range op.Voters {
			if !slices.Contains(currentNodes, id) {
				out = append(out, fmt.Sprintf("add a replica on %s", base.NodeID(id)))
			}
		}
		for _, id := range currentNodes {
			if !slices.Contains(op.Voters, id) {
				out = append(out, fmt.Sprintf("remove the replica on %s", base.NodeID(id)))
			}
		}
		if op.Leader != 0 {
			out = append(out, fmt.Sprintf("transfer leadership to %s", base.NodeID(op.Leader)))
		}
	}
	if len(marked) == 0 && len(out) > 0 && op.Kind != metapb.OperationKind_OPERATION_KIND_RELOCATE {
		out[0] = fmt.Sprintf("%s already marked", names)
	}
	return out
}

func plural(n int, one, more string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, more)
}
