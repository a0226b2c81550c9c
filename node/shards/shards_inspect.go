package shards

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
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
	for _, g := range s.host.groups {
		if req.Group != "" && req.Group != g.Name {
			continue
		}
		a := &clusterpb.AgentStatus{NodeId: uint64(s.host.node), Group: g.Name, Endpoint: g.Endpoint}
		a.Storage, a.Lacks = g.description(), g.lacks()
		a.IgnoredPolicies = s.host.ignoredPolicies(g.Name, a.Lacks)
		requested, err := readStatus(ctx, g, selected)
		if err != nil {
			a.Problem = reasonOf(err)
			if g.isDetached() {
				a.Detached, a.Refusal = true, g.agent.Refusal()
			}
		} else if v, ok := g.Storage.(*service); ok {
			a.Problem = reasonOf(v.unavailable())
		}
		var counts GroupCounts
		var warnings []*clusterpb.Warning
		for _, c := range s.registry.ofGroup(g) {
			c.countRoles(&counts)
			if !s.host.store.Has(c.id) || c.kind() == desc.Witness {
				continue
			}
			st := c.inspect(requested[c.shard], a.Problem)
			a.Copies, a.Bytes, a.Rate = a.Copies+1, a.Bytes+st.Bytes, a.Rate+st.Rate
			counts.Backups.Add(st)
			warnings = append(warnings, c.warnings(requested[c.shard])...)
			if st.Serves {
				a.Leaders++
			}
			if selected[c] {
				st.Database = a.Storage.GetName()
				st.Reshard = s.resharder.attempts.inspect(c.id, c.shard)
				st.Triggers, st.Hot = s.monitors[g].resizer.explain(c.shard)
				shards = append(shards, &clusterpb.ShardStatus{
					Shard:       uint32(c.shard),
					Descriptor_: c.descriptor(),
					Copies:      []*clusterpb.CopyStatus{st},
				})
			}
		}
		a.Following, a.OutOfSync, a.Alone = counts.Following, counts.OutOfSync, counts.Alone
		a.Blocked, a.SharedZone = counts.Blocked, counts.SharedZone
		a.HotShards = s.monitors[g].resizer.summary().Hot
		a.BackupProblems = counts.Backups.Problems
		if a.Problem != "" { // what the storage has reported is out of date
			isOfStorage := func(w *clusterpb.Warning) bool { return w.Kind != base.WarningFailoverWaits }
			warnings = slices.DeleteFunc(warnings, isOfStorage)
		}
		a.Warnings = limitWarnings(g.Name, warnings)
		if !g.isDetached() { // otherwise Problem says so
			a.Warnings = append(a.Warnings, storageWarnings(g)...)
		}
		agents = append(agents, a)
	}
	return agents, append(shards, s.inspectWitnesses(selected)...)
}

// storageWarnings describes the conditions of a whole storage.
func storageWarnings(g *localGroup) (all []*clusterpb.Warning) {
	if _, ok := g.Storage.(*service); ok { // Problem has its only condition
		return nil
	}
	for _, c := range g.vitals.latest().Conditions {
		all = append(all, &clusterpb.Warning{
			Kind:    base.WarningStorage,
			Subject: g.Name,
			Cause:   c.Text,
			Next:    cmp.Or(c.Remedy, "read the logs of the database and of its agent, and dmesg"),
		})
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
		Next:    "cairn shard ls " + group + " lists the shards, and cairn shard show SHARD the warnings of one",
	})
}

// inspectWitnesses describes the node's witnesses of the requested shards. The node needs no agent for their groups.
func (s *Shards) inspectWitnesses(selected map[*localCopy]bool) (out []*clusterpb.ShardStatus) {
	for _, c := range s.registry.all() {
		if selected[c] && c.kind() == desc.Witness {
			st := c.inspect(nil /* status */, "" /* problem */)
			st.Reshard = s.resharder.attempts.inspect(c.id, c.shard)
			out = append(out, &clusterpb.ShardStatus{
				Shard:       uint32(c.shard),
				Descriptor_: c.descriptor(),
				Copies:      []*clusterpb.CopyStatus{st},
			})
		}
	}
	return out
}

// selectCopies returns the local copies of the requested shards. The IDs of a partitioned group have gaps, so its page
// may reach beyond req.First + req.Limit.
func (s *Shards) selectCopies(req *clusterpb.ListShardsRequest) map[*localCopy]bool {
	groups := map[string][]*localCopy{}
	for _, c := range s.registry.all() {
		if req.Limit > 0 && (req.Group == "" || req.Group == c.groupName) && uint32(c.shard) >= req.First &&
			s.registry.find(c.id) == c && s.host.store.Has(c.id) {
			groups[c.groupName] = append(groups[c.groupName], c)
		}
	}
	selected := map[*localCopy]bool{}
	for _, copies := range groups {
		slices.SortFunc(copies, func(a, b *localCopy) int { return cmp.Compare(a.shard, b.shard) })
		hasGaps := req.Limit > 1 && desc.Partitioned(copies[0].descriptor())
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
	for _, c := range s.registry.all() {
		c.mu.Lock()
		hasLearner := c.hasLearner
		c.mu.Unlock()
		if !hasLearner {
			continue
		}
		if d := c.descriptor(); d != nil {
			if sent, _ := s.TransferProgress(d); sent > 0 {
				out = append(out, &clusterpb.ShardCopying{Descriptor_: d, BytesSent: sent})
			}
		}
	}
	return out
}

// readStatus asks the storage about its selected copies. It asks about at least one shard, to find out whether the
// storage answers.
func readStatus(ctx context.Context, g *localGroup, selected map[*localCopy]bool) (map[shard.ID]*shard.Status, error) {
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
	all, err := g.status(ctx, ids...)
	out := make(map[shard.ID]*shard.Status, len(all))
	for i := range all {
		out[all[i].ID] = &all[i]
	}
	return out, err
}

// Counts returns the counts of the groups for which this node has storage. It visits every copy, but does not call the
// storage.
func (s *Shards) Counts() (out []GroupCounts) {
	for _, g := range s.host.groups {
		n := GroupCounts{Group: g.Name, Attached: g.agent == nil || g.agent.Attached()}
		n.FollowerLag = map[base.NodeID]int64{}
		if v, ok := g.Storage.(*service); ok {
			n.Attached = v.unavailable() == nil
		}
		for _, c := range s.registry.ofGroup(g) {
			c.countRoles(&n)
			if !s.host.store.Has(c.id) || c.kind() == desc.Witness {
				continue
			}
			st := c.inspect(nil /* status */, "" /* problem */)
			n.Copies, n.Bytes, n.Rate = n.Copies+1, n.Bytes+st.Bytes, n.Rate+st.Rate
			n.Backups.Add(st)
			latest := s.registry.latestStatus(c.id)
			if st.Serves && n.Attached {
				n.Leaders++
				c.addFollowerLag(n.FollowerLag, &latest)
			}
			if latest.Conditions.Reason(shard.Down) != "" {
				n.Failed++
			}
			rolledBack := c.rolledBack.Load() || latest.Held.Async.RolledBack
			if (slices.ContainsFunc(latest.Conditions, isRisk) || rolledBack) && c.kind() != desc.Observer {
				n.AtRisk++
			}
		}
		n.Triggers = s.monitors[g].resizer.summary()
		out = append(out, n)
	}
	return out
}
