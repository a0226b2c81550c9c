package admin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/service"
)

// nodeAnswer is a node's response to a status request, or the error.
type nodeAnswer struct {
	record *metapb.NodeRecord
	status *clusterpb.NodeStatusResponse
	err    error
}

// collectStatus requests the status of all nodes in parallel, each with a time-out, and merges the responses. The
// result is not a consistent snapshot. It lists unreachable nodes as such.
func (s *Cluster) collectStatus(ctx context.Context, withRanges bool) *clusterpb.StatusResponse {
	var names map[uint64]string
	var wg sync.WaitGroup
	if withRanges {
		wg.Go(func() { names = s.keyspaceNames(ctx) })
	}
	resp := merge(s.node.Identity().ClusterID, s.askAll(ctx, &clusterpb.NodeStatusRequest{Ranges: withRanges, Ahead: true}))
	wg.Wait()
	if !withRanges && len(resp.Ahead) > 0 {
		names = s.keyspaceNames(ctx)
	}
	for _, a := range resp.Ahead {
		a.Keyspace = cmp.Or(names[a.KeyspaceId], base.KeyspaceID(a.KeyspaceId).String())
	}
	for _, r := range resp.Ranges {
		r.Keyspace = cmp.Or(names[r.Descriptor_.GetKeyspaceId()], r.Descriptor_.GetShard().GetGroup(), r.Keyspace)
	}
	return resp
}

// askAll sends a request to all nodes, and returns their answers in the order of their ids.
func (s *Cluster) askAll(ctx context.Context, req *clusterpb.NodeStatusRequest) []nodeAnswer {
	own := s.node.Identity()
	nodes := slices.DeleteFunc(slices.Clone(s.node.Parts().Members.Nodes()), func(n *metapb.NodeRecord) bool {
		return base.NodeID(n.NodeId) == own.NodeID
	})
	nodes = append(nodes, s.ownRecord())
	slices.SortFunc(nodes, func(a, b *metapb.NodeRecord) int { return cmp.Compare(a.NodeId, b.NodeId) })

	answers := make([]nodeAnswer, len(nodes))
	var g errgroup.Group
	g.SetLimit(operations.StatusFanout)
	for i, n := range nodes {
		answers[i].record = n
		if liveness.IsFinal(n.State) {
			answers[i].err = errGone
			continue
		}
		g.Go(func() error {
			asking, cancel := context.WithTimeout(ctx, s.node.StatusTimeout+s.node.RoundTrips(statusRoundTrips))
			defer cancel()
			if base.NodeID(n.NodeId) == own.NodeID {
				answers[i].status, answers[i].err = s.nodeStatus(asking, req)
				return nil
			}
			answers[i].status, answers[i].err = s.node.AskNode(asking, n, req)
			if answers[i].err != nil {
				answers[i].err = membership.ExplainUnreachable(ctx, n.Address, answers[i].err)
			}
			return nil
		})
	}
	_ = g.Wait() // each answer carries its own error
	return answers
}

// keyspaceNames returns the keyspace names by id. Reading them needs a quorum of `sys`; without it, a status shows ids.
func (s *Cluster) keyspaceNames(ctx context.Context) map[uint64]string {
	ctx, cancel := context.WithTimeout(ctx, s.node.StatusTimeout)
	defer cancel()
	records, err := s.node.Parts().Keyspaces.List(ctx)
	if err != nil {
		s.node.Logger.Debug("cannot read keyspace names", "error", err)
	}
	names := make(map[uint64]string, len(records))
	for _, r := range records {
		names[r.KeyspaceId] = r.Name
	}
	return names
}

var errGone = errors.New("the node is no longer part of the cluster")

// merge builds the cluster status from the nodes' responses.
func merge(cluster uint64, answers []nodeAnswer) *clusterpb.StatusResponse {
	resp := &clusterpb.StatusResponse{ClusterId: cluster}
	reports := make(map[base.RangeID][]*clusterpb.ReplicaStatus)
	for _, a := range answers {
		e := &clusterpb.NodeEntry{
			Node:       a.record,
			Reachable:  a.err == nil,
			Supports:   a.status.GetSupports(),
			Report:     a.status.GetReport(),
			Security:   a.status.GetSecurity(),
			UnixMicros: a.status.GetUnixMicros(),
			Alarms:     a.status.GetAlarms(),
			Warnings:   a.status.GetWarnings(),
		}
		if a.err != nil {
			e.Error = status.Convert(a.err).Message()
		}
		resp.Nodes, resp.Ahead = append(resp.Nodes, e), mergeAhead(resp.Ahead, a.status.GetAhead())
		for _, r := range a.status.GetReplicas() {
			if r.Descriptor_ == nil {
				continue // an uninitialized replica does not know its range
			}
			id := base.RangeID(r.Descriptor_.GetRangeId())
			reports[id] = append(reports[id], r)
		}
	}
	for _, replicas := range reports {
		resp.Ranges = append(resp.Ranges, mergeRange(replicas))
	}
	slices.SortFunc(resp.Ranges, func(a, b *clusterpb.RangeEntry) int {
		x, y := a.Descriptor_, b.Descriptor_
		return cmp.Or(cmp.Compare(x.KeyspaceId, y.KeyspaceId), bytes.Compare(x.Start, y.Start),
			cmp.Compare(x.RangeId, y.RangeId))
	})
	return resp
}

// mergeAhead merges one node's report into the list all. Both list the keyspaces with ranges whose revisions are ahead
// of the clock. For each keyspace, it sums the numbers of such ranges, and keeps the range that is furthest ahead.
func mergeAhead(all, report []*clusterpb.KeyspaceAhead) []*clusterpb.KeyspaceAhead {
	for _, a := range report {
		i := slices.IndexFunc(all, func(b *clusterpb.KeyspaceAhead) bool { return b.KeyspaceId == a.KeyspaceId })
		if i < 0 {
			all = append(all, a)
			continue
		}
		all[i].Ranges += a.Ranges
		if a.LeadMicros > all[i].LeadMicros {
			all[i].RangeId, all[i].LeadMicros = a.RangeId, a.LeadMicros
		}
	}
	return all
}

// mergeRange uses the newest descriptor, and the leader of the highest term for which a leader is known. A replica at a
// higher term without a leader is a candidate; its term is shown only if there is no leader.
func mergeRange(replicas []*clusterpb.ReplicaStatus) *clusterpb.RangeEntry {
	e := &clusterpb.RangeEntry{}
	var leaderTerm, highest uint64
	var leader *clusterpb.ReplicaStatus // the leader's own report, if it is reachable
	byReplica := make(map[uint64]*clusterpb.ReplicaStatus)
	for _, r := range replicas {
		byReplica[r.ReplicaId] = r
		highest = max(highest, r.Term)
		if e.Descriptor_ == nil || r.Descriptor_.GetGeneration() > e.Descriptor_.Generation {
			e.Descriptor_ = r.Descriptor_
		}
		if id := service.LeaderOf(r); id != 0 && r.Term > leaderTerm {
			leaderTerm, e.LeaderReplica = r.Term, id
		}
	}
	for _, r := range replicas {
		if r.Leader && r.Term == leaderTerm {
			leader = r
			e.LeaderReplica = r.ReplicaId
		}
	}
	e.Term = cmp.Or(leaderTerm, highest)
	e.Keyspace = base.KeyspaceID(e.Descriptor_.GetKeyspaceId()).String()
	e.LeaderNode = service.NodeOf(e.Descriptor_, e.LeaderReplica)
	e.Lease, e.Rate = leader.GetLease(), leader.GetRate()
	match := matchIndexes(leader)
	for _, d := range e.Descriptor_.GetReplicas() {
		entry := &clusterpb.ReplicaEntry{Node: d.NodeId, Replica: d.ReplicaId, Role: d.Role, Match: match[d.ReplicaId]}
		if own := byReplica[d.ReplicaId]; own != nil {
			entry.Applied, entry.Reachable = own.Applied, true
		}
		entry.Copying = slices.ContainsFunc(leader.GetProgress(), func(p *clusterpb.Progress) bool {
			return p.ReplicaId == d.ReplicaId && p.Copying
		})
		entry.Unfit = slices.ContainsFunc(leader.GetProgress(), func(p *clusterpb.Progress) bool {
			return p.ReplicaId == d.ReplicaId && p.Unfit
		})
		e.Replicas = append(e.Replicas, entry)
	}
	return e
}

// matchIndexes returns the highest log index that each replica has, as known to the leader.
func matchIndexes(leader *clusterpb.ReplicaStatus) map[uint64]uint64 {
	if leader == nil {
		return nil
	}
	m := map[uint64]uint64{leader.ReplicaId: leader.LastIndex}
	for _, p := range leader.Progress {
		m[p.ReplicaId] = max(m[p.ReplicaId], p.Match)
	}
	return m
}

// Members returns the nodes and their health from this node's memory. Call it only after Provide.
func (s *Cluster) Members() *clusterpb.ListNodesResponse {
	return s.withHealth(s.node.Parts().Members.Nodes(), true /* fromMemory */)
}

// AskAll sends a request to all nodes, and returns the responses and the error messages, both by node ID. Call it only
// after Provide.
func (s *Cluster) AskAll(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (map[uint64]*clusterpb.NodeStatusResponse, map[uint64]string) {
	s.node.Parts().Members.WantAllHealth(0 /* wait */) // an open console shows the healthy nodes too
	responses, failures := make(map[uint64]*clusterpb.NodeStatusResponse), make(map[uint64]string)
	for _, a := range s.askAll(ctx, req) {
		if a.err == nil {
			responses[a.record.NodeId] = a.status
		} else {
			failures[a.record.NodeId] = status.Convert(a.err).Message()
		}
	}
	return responses, failures
}

// FullStatus returns the status of all nodes and ranges. Call it only after Provide.
func (s *Cluster) FullStatus(ctx context.Context) *clusterpb.StatusResponse {
	return s.collectStatus(ctx, true /* withRanges */)
}
