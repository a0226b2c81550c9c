package shards

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/backup"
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

	// The remaining fields cover the shards whose ranges this node leads. See clusterpb.AgentStatus.
	Following, OutOfSync, Alone, Blocked, SharedZone uint32
	DisconnectedObservers                            uint32
	ObserverLag                                      int64 // the most bytes that a connected observer has not received
}

// Counts returns the counts of the groups for which this node has storage. It visits every copy, but does not call the
// storage.
func (s *Shards) Counts() (out []GroupCounts) {
	for i := range s.cfg.Groups {
		g := &s.cfg.Groups[i]
		a, remote := g.Storage.(*agent)
		n := GroupCounts{Group: g.Name, Attached: !remote || a.session.Load() != nil}
		if v, ok := g.Storage.(*service); ok {
			n.Attached = v.unavailable() == nil
		}
		for _, c := range s.copiesOfGroup(g) {
			s.countRoles(&n, c)
			if !s.store.Has(c.id) || s.kindOf(c) == desc.Witness {
				continue
			}
			st := s.inspectCopy(c, nil /* status */, "" /* problem */)
			n.Copies, n.Bytes, n.Rate = n.Copies+1, n.Bytes+st.Bytes, n.Rate+st.Rate
			n.Backups.Add(st)
			if st.Serves && n.Attached {
				n.Leaders++
			}
			latest := s.latestStatus(c.id)
			if latest.Failure != "" {
				n.Failed++
			}
			if (latest.AtRisk || latest.Obstacle != "") && s.kindOf(c) != desc.Observer {
				n.AtRisk++
			}
		}
		n.Triggers = s.monitors[g].resizer.summary()
		out = append(out, n)
	}
	return out
}

// descriptorWithRoles returns d if countRoles needs it, and nil for an ordinary shard, which so costs no memory.
func descriptorWithRoles(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	if desc.HasInSyncSet(d) || d.GetShard().GetUpstream() != "" || len(desc.NodesOfKind(d, desc.Observer)) > 0 {
		return d
	}
	return nil
}

func (s *Shards) kindOf(c *localCopy) metapb.ReplicaKind {
	c.mu.Lock()
	defer c.mu.Unlock()
	return desc.ReplicaOn(c.withRoles, s.cfg.Node).GetKind()
}

// countRoles adds a shard to the counts, if this node leads its range.
func (s *Shards) countRoles(n *GroupCounts, c *localCopy) {
	c.mu.Lock()
	d, status := c.withRoles, c.status
	c.mu.Unlock()
	if d == nil {
		return
	}
	if st, _ := s.store.State(c.id); st.Role != raftgroup.Leader {
		return
	}
	if witness, _ := policy.MisplacedWitness(d, s.nodes.Nodes()); witness != 0 {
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
	if base.NodeID(d.ShardLeader.GetNodeId()) == s.cfg.Node {
		s.countFollowers(n, d, &status)
	}
}

// countFollowers adds what only the storage of a shard's leader knows.
func (s *Shards) countFollowers(n *GroupCounts, d *metapb.RangeDescriptor, status *shard.Status) {
	var acknowledging uint32
	for _, r := range d.Replicas {
		f, node := follower(status, r), base.NodeID(r.NodeId)
		// A storage may list a follower that it cannot reach as lacking all data.
		switch connected := f.CaughtUp || f.Replica != 0 && f.BytesLeft > 0 && s.store.SupportedBy(node); {
		case r.Kind == desc.Observer && connected:
			n.ObserverLag = max(n.ObserverLag, f.BytesLeft)
		case r.Kind == desc.Observer:
			n.DisconnectedObservers++
		case node == s.cfg.Node, r.Sync != desc.Out && !f.Stalled && s.store.SupportedBy(node):
			acknowledging++
		}
	}
	if desc.HasInSyncSet(d) && acknowledging < d.Shard.MinCopies {
		n.Blocked++
	}
}
