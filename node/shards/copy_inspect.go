package shards

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// GroupCounts sums up this node's copies of a shard group, as of the latest status of each.
type GroupCounts struct {
	Group                   string
	Attached                bool // the storage is in this process, or its agent is connected
	Copies, Leaders, Failed int
	AtRisk                  int // copies that could not take over, or that report a risk to the next failover
	Bytes                   uint64
	Rate                    float64 // requests per second
	Backups                 backup.Summary
	Triggers                reshard.LoadSummary
	// FollowerLag has, by node, the most bytes that a connected copy has not applied of a shard that this node leads.
	FollowerLag map[base.NodeID]int64

	// The remaining fields cover the shards whose ranges this node leads. See clusterpb.AgentStatus.
	Following, OutOfSync, Alone, Blocked, SharedZone uint32
	DisconnectedObservers                            uint32
	ObserverLag                                      int64 // the most bytes that a connected observer has not received
}

// inspect describes a copy. status is nil if the storage was not asked about the copy, or has not reported it.
func (c *localCopy) inspect(status *shard.Status, problem string) *clusterpb.CopyStatus {
	c.mu.Lock()
	latest, readAt, waiting := c.status, c.statusAt, cmp.Or(c.blockage.explain(), c.prober.obstacle(), c.waitReason)
	isElected := c.member.isPublishedLeader()
	c.mu.Unlock()
	out := &clusterpb.CopyStatus{NodeId: uint64(c.host.node), Rate: c.host.store.Rate(c.id)}
	if status != nil && !status.Held.Missing {
		latest = *status
		position := status.Held.Position
		out.Position = &metapb.ShardPosition{Epoch: uint64(position.Epoch), Offset: position.Offset}
		out.Whole = status.Held.Whole
		for _, f := range status.Followers {
			out.Followers = append(out.Followers, &clusterpb.FollowerStatus{
				ReplicaId: f.Replica, CaughtUp: f.CaughtUp, BytesLeft: uint64(max(f.BytesLeft, 0)),
				BytesUnapplied: uint64(max(f.BytesUnapplied, 0)), Stalled: f.Stalled,
			})
		}
	}
	if status != nil {
		out.Warnings = warningsOf(status, c.serving.Load() != nil)
		out.Guarantees = agentwire.EncodeGuarantees(status.Guarantees)
		out.Damage = describeFirst(status.Conditions, func(c shard.Condition) bool { return c.Corrupt })
		latest.Archive, latest.Conditions, readAt = status.Archive, status.Conditions, time.Now()
		out.UpstreamRunning, out.UpstreamShutDown = status.Upstream.Running, status.Upstream.ShutDown
	}
	c.backups.inspect(out, latest.Archive, readAt)
	out.Progressing = isProgressing(c.conditions.latest())
	out.Bytes = uint64(max(latest.Bytes, 0))
	out.Owns = latest.Owns
	work := describeFirst(latest.Conditions, shard.Condition.IsWork)
	out.Waiting = cmp.Or(problem, latest.Conditions.Reason(shard.Down), waiting, work)
	if status != nil && problem == "" {
		c.member.inspect(out)
	}
	if isElected { // the database needs no lease
		out.Serves = problem == ""
	} else if v := c.serving.Load(); v != nil {
		lease, ok := c.host.store.Lease(c.id) // not c.leads, which counts a request
		out.Serves = ok && lease.Term() == v.term
	}
	if out.Serves {
		out.Connection = latest.Connection
		out.MemoryBytes = uint64(max(latest.Usage.Needs[shard.UseMemory], 0))
	}
	return out
}

// warnings returns the failure and the warnings that the storage reports for the copy. If fresh is nil, it uses the
// status that the monitor has read last.
func (c *localCopy) warnings(fresh *shard.Status) (all []*clusterpb.Warning) {
	c.mu.Lock()
	defer c.mu.Unlock()
	status := cmp.Or(fresh, &c.status)
	add := func(kind, cause string) {
		name := c.shardName.String()
		all = append(all, &clusterpb.Warning{Kind: kind, Subject: name, Cause: cause, Next: "cairn shard show " + name})
	}
	if w := c.blockage.warning(); w != nil {
		all = append(all, w)
	}
	if failure := status.Conditions.Reason(shard.Down); failure != "" {
		add("copy-failed", "the copy has failed: "+failure)
	}
	if c.floor.wait != "" {
		add(base.WarningFailoverWaits, c.floor.wait)
		all[len(all)-1].Next = "start that copy, or force the failover: " + c.floor.command
	}
	if c.rolledBack.Load() {
		add("copy-failed", leadership.RolledBack+", so it cannot lead until it has caught up")
	}
	if lost := c.conditions.lost; lost != "" {
		next := "if its volume is missing, mount it. If most members have lost their logs: "
		if lost == rolledBackMember {
			next = "start the members that have the later writes. If those writes are gone: "
		}
		add("copy-failed", lost)
		all[len(all)-1].Next = next + "cairn shard recover " + c.shardName.String() + " --dry-run"
	}
	if obstacle := c.prober.obstacle(); obstacle != "" {
		add("copy-failed", obstacle)
	}
	for _, warning := range warningsOf(status, c.serving.Load() != nil) {
		if warning != cutOffReason {
			add(base.WarningStorage, warning)
		}
	}
	return all
}

// countRoles adds a shard to the counts, if this node leads its range.
func (c *localCopy) countRoles(n *GroupCounts) {
	c.mu.Lock()
	d, status := c.withRoles, c.status
	c.mu.Unlock()
	if d == nil {
		return
	}
	if st, _ := c.host.store.State(c.id); st.Role != raftgroup.Leader {
		return
	}
	if witness, _ := policy.MisplacedWitness(d, c.host.nodes.Nodes()); witness != 0 {
		n.SharedZone++
	}
	if d.Shard.Upstream != "" {
		n.Following++
	}
	if desc.Alone(d) {
		n.Alone++
	}
	if slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool { return desc.OutOfSync(d, r) }) {
		n.OutOfSync++
	}
	if base.NodeID(d.ShardLeader.GetNodeId()) == c.host.node {
		c.countFollowers(n, d, &status)
	}
}

// countFollowers adds what only the storage of a shard's leader knows.
func (c *localCopy) countFollowers(n *GroupCounts, d *metapb.RangeDescriptor, status *shard.Status) {
	var acknowledging uint32
	for _, r := range d.Replicas {
		f, node := follower(status, r), base.NodeID(r.NodeId)
		switch connected := c.isConnected(f, node); {
		case r.Kind == desc.Observer && connected:
			n.ObserverLag = max(n.ObserverLag, f.BytesLeft)
		case r.Kind == desc.Observer:
			n.DisconnectedObservers++
		case node == c.host.node, r.Sync != desc.Out && !f.Stalled && c.host.store.SupportedBy(node):
			acknowledging++
		}
	}
	if desc.HasInSyncSet(d) && acknowledging < d.Shard.MinCopies {
		n.Blocked++
	}
}

// addFollowerLag adds the followers of a shard that this node leads to GroupCounts.FollowerLag.
func (c *localCopy) addFollowerLag(lag map[base.NodeID]int64, status *shard.Status) {
	for _, r := range c.descriptor().GetReplicas() {
		if f, node := follower(status, r), base.NodeID(r.NodeId); c.isConnected(f, node) {
			lag[node] = max(lag[node], f.BytesLeft+f.BytesUnapplied)
		}
	}
}

// isConnected reports whether a follower on a node replicates from this copy. A storage may list a follower that it
// cannot reach as lacking all data.
func (c *localCopy) isConnected(f shard.Follower, node base.NodeID) bool {
	return f.CaughtUp || f.BytesLeft+f.BytesUnapplied > 0 && c.host.store.SupportedBy(node)
}
