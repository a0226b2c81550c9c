package inspect

import (
	"context"
	"slices"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ShardGroups returns the records of all shard groups. Without a quorum of `sys` they may be stale.
func (in *Inspector) ShardGroups(ctx context.Context) (records []*metapb.KeyspaceRecord, err error) {
	for _, from := range []sysrecords.Reader{in.cfg.Router, sysrecords.Serializable(in.cfg.Router)} {
		ctx, cancel := context.WithTimeout(ctx, in.cfg.Timeout)
		records, err = sysrecords.Keyspaces(ctx, from)
		cancel()
		if err == nil {
			break
		}
	}
	return slices.DeleteFunc(records, func(r *metapb.KeyspaceRecord) bool { return r.ShardGroup == nil }), err
}

// GroupStatuses returns the status of all shard groups. It sends no requests if no node has a storage agent.
func (in *Inspector) GroupStatuses(ctx context.Context) (out []*clusterpb.ShardGroupStatus, _ error) {
	if !in.hasAgents() {
		return nil, nil
	}
	var answers []Answer
	var wg sync.WaitGroup
	wg.Go(func() { answers = in.AskAll(ctx, &clusterpb.NodeStatusRequest{Shards: &clusterpb.ListShardsRequest{}}) })
	records, err := in.ShardGroups(ctx)
	wg.Wait()
	for _, rec := range records {
		out = append(out, in.GroupStatus(ctx, rec, answers))
	}
	return out, err
}

// GroupStatus returns the status of a shard group, from the answers of the nodes to a request for shards.
func (in *Inspector) GroupStatus(
	ctx context.Context, rec *metapb.KeyspaceRecord, answers []Answer,
) *clusterpb.ShardGroupStatus {
	g := &clusterpb.ShardGroupStatus{Record: rec, Shards: rec.ShardGroup.Shards}
	for _, a := range answers {
		for _, agent := range a.Status.GetAgents() {
			if agent.Group == rec.Name {
				g.Agents = append(g.Agents, agent)
			}
		}
		for _, agent := range a.Record.Agents {
			if agent.Group == rec.Name && a.Err != nil && !liveness.IsFinal(a.Record.State) {
				g.Agents = append(g.Agents, &clusterpb.AgentStatus{
					NodeId:   a.Record.NodeId,
					Group:    rec.Name,
					Endpoint: agent.Endpoint,
					Problem:  "the node is unreachable",
				})
			}
		}
	}
	if desc.PartitionedGroup(rec.ShardGroup) {
		g.Shards = in.countShards(ctx, g)
	}
	return g
}

// countShards returns the number of shards of a partitioned group. If the index lags or is unavailable, the nodes'
// counts are a lower bound.
func (in *Inspector) countShards(ctx context.Context, g *clusterpb.ShardGroupStatus) uint32 {
	ctx, cancel := context.WithTimeout(ctx, in.cfg.Timeout)
	defer cancel()
	index := sysrecords.Serializable(in.cfg.Router)
	indexed, _ := sysrecords.CountShards(ctx, index, base.KeyspaceID(g.Record.KeyspaceId))
	leaders := uint32(0)
	for _, a := range g.Agents {
		leaders += a.Leaders
	}
	return max(indexed, leaders, 1)
}

// hasAgents reports whether any node has a storage agent.
func (in *Inspector) hasAgents() bool {
	return slices.ContainsFunc(in.cfg.Members.Nodes(), func(n *metapb.NodeRecord) bool { return len(n.Agents) > 0 })
}
