package shards

import (
	"cmp"
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// Inspect returns the state of the node's agents, and of its copies of the requested shards. An empty group selects all
// agents.
func (s *Shards) Inspect(
	ctx context.Context, req *clusterpb.ListShardsRequest,
) (agents []*clusterpb.AgentStatus, shards []*clusterpb.ShardStatus) {
	for i := range s.cfg.Groups {
		g := &s.cfg.Groups[i]
		if req.Group != "" && req.Group != g.Name {
			continue
		}
		a := &clusterpb.AgentStatus{NodeId: uint64(s.cfg.Node), Group: g.Name, Endpoint: g.Endpoint}
		requested, err := readStatus(ctx, g, req.First, req.Limit)
		if err != nil {
			a.Problem = reasonOf(err)
		}
		for _, c := range s.copiesOfGroup(g) {
			if !s.store.Has(c.id) {
				continue
			}
			st := s.inspectCopy(c, requested[c.shard], a.Problem)
			a.Copies, a.Bytes, a.Rate = a.Copies+1, a.Bytes+st.Bytes, a.Rate+st.Rate
			if st.Serves {
				a.Leaders++
			}
			if n := uint32(c.shard); n >= req.First && n-req.First < req.Limit {
				shards = append(shards, &clusterpb.ShardStatus{
					Shard:       n,
					Descriptor_: s.descriptorOf(c),
					Copies:      []*clusterpb.CopyStatus{st},
				})
			}
		}
		agents = append(agents, a)
	}
	return agents, shards
}

// Copying returns the progress of the new copies of the shards that this node leads.
func (s *Shards) Copying() (out []*clusterpb.ShardCopying) {
	for _, c := range s.allCopies() {
		c.mu.Lock()
		hasLearner := c.hasLearner
		c.mu.Unlock()
		if !hasLearner {
			continue
		}
		if d := s.descriptorOf(c); d != nil {
			if sent, _ := s.TransferProgress(d); sent > 0 {
				out = append(out, &clusterpb.ShardCopying{Descriptor_: d, BytesSent: sent})
			}
		}
	}
	return out
}

func isLearner(r *metapb.Replica) bool { return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER }

// readStatus asks the storage about n shards. It asks about at least one, to find out whether the storage answers.
func readStatus(ctx context.Context, g *Group, first, n uint32) (map[shard.ID]*shard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	ids := make([]shard.ID, max(n, 1))
	for i := range ids {
		ids[i] = shard.ID(first) + shard.ID(i)
	}
	all, err := g.Storage.Status(ctx, ids...)
	out := make(map[shard.ID]*shard.Status, len(all))
	for i := range all {
		out[all[i].ID] = &all[i]
	}
	return out, err
}

// inspectCopy describes a copy. status is nil if the storage was not asked about the copy, or has not reported it.
func (s *Shards) inspectCopy(c *localCopy, status *shard.Status, problem string) *clusterpb.CopyStatus {
	c.mu.Lock()
	latest, waiting := c.status, c.waitReason
	c.mu.Unlock()
	out := &clusterpb.CopyStatus{NodeId: uint64(s.cfg.Node), Rate: s.store.Rate(c.id)}
	if status != nil && !status.Held.Missing {
		latest = *status
		position := status.Held.Position
		out.Position = &metapb.ShardPosition{Epoch: uint64(position.Epoch), Offset: position.Offset}
		out.Whole = status.Held.Whole
		for _, f := range status.Followers {
			out.Followers = append(out.Followers, &clusterpb.FollowerStatus{
				ReplicaId: f.Replica, CaughtUp: f.CaughtUp, BytesLeft: uint64(max(f.BytesLeft, 0)),
				BytesUnapplied: uint64(max(f.BytesUnapplied, 0)),
			})
		}
	}
	if status != nil {
		out.Warnings = status.Warnings
	}
	out.Bytes, out.Waiting = uint64(max(latest.Bytes, 0)), cmp.Or(problem, latest.Failure, waiting)
	if v := c.serving.Load(); v != nil {
		lease, ok := s.store.Lease(c.id) // not Shards.leads, which counts a request
		out.Serves = ok && lease.Term() == v.term
	} else if latest.Leader != 0 { // elected by the database
		l := s.descriptorOf(c).GetShardLeader()
		out.Serves = problem == "" && l.GetNodeId() == out.NodeId && l.GetReplicaId() == latest.Leader
	}
	return out
}

// descriptorOf returns the descriptor of a copy's range, or nil if the replica is gone. For a hibernated replica it
// reads the disk, so a summary of many shards must not call it.
func (s *Shards) descriptorOf(c *localCopy) *metapb.RangeDescriptor {
	if view := s.store.View(c.id); view != nil {
		return view.Descriptor
	}
	return nil
}

// GroupCounts sums up this node's copies of a shard group, as of the latest status of each.
type GroupCounts struct {
	Group                   string
	Attached                bool // the storage is in this process, or its agent is connected
	Copies, Leaders, Failed int
	AtRisk                  int // copies that could not take over, or that report a risk to the next failover
	Bytes                   uint64
	Rate                    float64 // requests per second
}

// Counts returns the counts of the groups for which this node has storage. It visits every copy, but does not call the
// storage.
func (s *Shards) Counts() (out []GroupCounts) {
	for i := range s.cfg.Groups {
		g := &s.cfg.Groups[i]
		a, remote := g.Storage.(*agent)
		n := GroupCounts{Group: g.Name, Attached: !remote || a.session.Load() != nil}
		for _, c := range s.copiesOfGroup(g) {
			if !s.store.Has(c.id) {
				continue
			}
			st := s.inspectCopy(c, nil /* status */, "" /* problem */)
			n.Copies, n.Bytes, n.Rate = n.Copies+1, n.Bytes+st.Bytes, n.Rate+st.Rate
			if st.Serves && n.Attached {
				n.Leaders++
			}
			latest := s.latestStatus(c.id)
			if latest.Failure != "" {
				n.Failed++
			}
			if latest.AtRisk || latest.Obstacle != "" {
				n.AtRisk++
			}
		}
		out = append(out, n)
	}
	return out
}
