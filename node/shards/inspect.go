package shards

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// Inspect returns the state of the node's agents, and of its copies of the requested shards. An empty group selects all
// agents.
func (s *Shards) Inspect(
	ctx context.Context, req *clusterpb.ListShardsRequest,
) (agents []*clusterpb.AgentStatus, shards []*clusterpb.ShardStatus) {
	selected := s.selectCopies(req)
	for i := range s.cfg.Groups {
		g := &s.cfg.Groups[i]
		if req.Group != "" && req.Group != g.Name {
			continue
		}
		a := &clusterpb.AgentStatus{NodeId: uint64(s.cfg.Node), Group: g.Name, Endpoint: g.Endpoint}
		requested, err := readStatus(ctx, g, selected)
		if err != nil {
			a.Problem = reasonOf(err)
		} else if v, ok := g.Storage.(*service); ok {
			a.Problem = reasonOf(v.unavailable())
		}
		var counts GroupCounts
		var warnings []*clusterpb.Warning
		for _, c := range s.copiesOfGroup(g) {
			s.countRoles(&counts, c)
			if !s.store.Has(c.id) || s.kindOf(c) == desc.Witness {
				continue
			}
			st := s.inspectCopy(c, requested[c.shard], a.Problem)
			a.Copies, a.Bytes, a.Rate = a.Copies+1, a.Bytes+st.Bytes, a.Rate+st.Rate
			counts.Backups.Add(st)
			warnings = append(warnings, c.warnings(requested[c.shard])...)
			if st.Serves {
				a.Leaders++
			}
			if selected[c] {
				st.Triggers, st.Hot = s.monitors[g].resizer.explain(c.shard)
				shards = append(shards, &clusterpb.ShardStatus{
					Shard:       uint32(c.shard),
					Descriptor_: s.descriptorOf(c),
					Copies:      []*clusterpb.CopyStatus{st},
				})
			}
		}
		a.Following, a.OutOfSync, a.Alone = counts.Following, counts.OutOfSync, counts.Alone
		a.Blocked, a.SharedZone = counts.Blocked, counts.SharedZone
		a.HotShards = s.monitors[g].resizer.summary().Hot
		a.BackupProblems = counts.Backups.Problems
		if a.Problem == "" { // otherwise the warnings are out of date
			a.Warnings = limitWarnings(g.Name, warnings)
		}
		agents = append(agents, a)
	}
	return agents, append(shards, s.inspectWitnesses(selected)...)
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
	if status.Failure != "" {
		add("copy-failed", "the copy has failed: "+status.Failure)
	}
	for _, warning := range status.Warnings {
		add(base.WarningStorage, warning)
	}
	return all
}

// limitWarnings sorts the warnings about a group's copies, and replaces those beyond maxCopyWarnings by their number.
func limitWarnings(group string, all []*clusterpb.Warning) []*clusterpb.Warning {
	slices.SortStableFunc(all, func(a, b *clusterpb.Warning) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Subject, b.Subject))
	})
	if len(all) <= maxCopyWarnings {
		return all
	}
	return append(all[:maxCopyWarnings], &clusterpb.Warning{
		Kind:    all[maxCopyWarnings].Kind,
		Subject: group,
		Cause:   fmt.Sprintf("%d more warnings", len(all)-maxCopyWarnings),
		Next:    "cairn shard ls " + group + ", then cairn shard show",
	})
}

// inspectWitnesses describes the node's witnesses of the requested shards. The node needs no agent for their groups.
func (s *Shards) inspectWitnesses(selected map[*localCopy]bool) (out []*clusterpb.ShardStatus) {
	for _, c := range s.allCopies() {
		if selected[c] && s.kindOf(c) == desc.Witness {
			out = append(out, &clusterpb.ShardStatus{
				Shard:       uint32(c.shard),
				Descriptor_: s.descriptorOf(c),
				Copies:      []*clusterpb.CopyStatus{s.inspectCopy(c, nil /* status */, "" /* problem */)},
			})
		}
	}
	return out
}

// selectCopies returns the local copies of the requested shards. The IDs of a partitioned group have gaps, so its page
// may reach beyond req.First + req.Limit.
func (s *Shards) selectCopies(req *clusterpb.ListShardsRequest) map[*localCopy]bool {
	groups := map[string][]*localCopy{}
	for _, c := range s.allCopies() {
		if req.Limit > 0 && (req.Group == "" || req.Group == c.groupName) && uint32(c.shard) >= req.First &&
			s.findCopy(c.id) == c && s.store.Has(c.id) {
			groups[c.groupName] = append(groups[c.groupName], c)
		}
	}
	selected := map[*localCopy]bool{}
	for _, copies := range groups {
		slices.SortFunc(copies, func(a, b *localCopy) int { return cmp.Compare(a.shard, b.shard) })
		hasGaps := req.Limit > 1 && desc.Partitioned(s.descriptorOf(copies[0]))
		for i, c := range copies {
			if uint32(c.shard)-req.First < req.Limit || hasGaps && i < int(req.Limit) {
				selected[c] = true
			}
		}
	}
	return selected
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

// isLearner reports whether a replica is a new copy that is meant to vote.
func isLearner(r *metapb.Replica) bool {
	return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER && r.Kind == desc.Copy
}

// readStatus asks the storage about its selected copies. It asks about at least one shard, to find out whether the
// storage answers.
func readStatus(ctx context.Context, g *Group, selected map[*localCopy]bool) (map[shard.ID]*shard.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	var ids []shard.ID
	for c := range selected {
		if c.group == g {
			ids = append(ids, c.shard)
		}
	}
	slices.Sort(ids)
	if len(ids) == 0 {
		ids = append(ids, 0)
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
	latest, readAt, waiting := c.status, c.statusAt, c.waitReason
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
				BytesUnapplied: uint64(max(f.BytesUnapplied, 0)), Stalled: f.Stalled,
			})
		}
	}
	if status != nil {
		out.Warnings = status.Warnings
		latest.Archive, latest.Database, readAt = status.Archive, status.Database, time.Now()
		out.UpstreamRunning, out.UpstreamShutDown = status.UpstreamRunning, status.UpstreamShutDown
	}
	out.Database, out.Reshard = latest.Database, s.inspectAttempt(c)
	c.inspectBackups(out, latest.Archive, readAt)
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
	if view := s.viewOf(c); view != nil {
		return view.Descriptor
	}
	return nil
}
