package inspect

import (
	"bytes"
	"cmp"
	"errors"
	"slices"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/membership"
)

// merge builds the cluster status from the nodes' responses.
func merge(cluster uint64, answers []Answer) *clusterpb.StatusResponse {
	resp := &clusterpb.StatusResponse{ClusterId: cluster}
	reports := make(map[base.RangeID][]*clusterpb.ReplicaStatus)
	for _, a := range answers {
		e := &clusterpb.NodeEntry{
			Node:       a.Record,
			Reachable:  a.Err == nil,
			Supports:   a.Status.GetSupports(),
			Report:     a.Status.GetReport(),
			Security:   a.Status.GetSecurity(),
			UnixMicros: a.Status.GetUnixMicros(),
			Alarms:     a.Status.GetAlarms(),
			Warnings:   a.Status.GetWarnings(),
		}
		if a.Err != nil {
			e.Error = status.Convert(a.Err).Message()
			e.Unresponsive = errors.Is(a.Err, membership.ErrUnresponsive)
		}
		resp.Nodes, resp.Ahead = append(resp.Nodes, e), mergeAhead(resp.Ahead, a.Status.GetAhead())
		for _, r := range a.Status.GetReplicas() {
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
		if id := LeaderOf(r); id != 0 && r.Term > leaderTerm {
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
	e.LeaderNode = NodeOf(e.Descriptor_, e.LeaderReplica)
	e.Lease, e.Rate = leader.GetLease(), leader.GetRate()
	match := matchIndexes(leader)
	for _, d := range e.Descriptor_.GetReplicas() {
		entry := &clusterpb.ReplicaEntry{Node: d.NodeId, Replica: d.ReplicaId, Role: d.Role, Match: match[d.ReplicaId]}
		if own := byReplica[d.ReplicaId]; own != nil {
			entry.Applied, entry.Reachable, entry.Conditions = own.Applied, true, own.Conditions
		}
		entry.Copying = slices.ContainsFunc(leader.GetProgress(), func(p *clusterpb.Progress) bool {
			return p.ReplicaId == d.ReplicaId && p.Copying
		})
		entry.Unfit = slices.ContainsFunc(leader.GetProgress(), func(p *clusterpb.Progress) bool {
			return p.ReplicaId == d.ReplicaId && p.Unfit
		})
		hasEffect := func(c *metapb.Condition) bool { return c.Effect != metapb.Effect_EFFECT_UNSPECIFIED }
		entry.Unfit = entry.Unfit || d.ReplicaId != e.LeaderReplica && slices.ContainsFunc(entry.Conditions, hasEffect)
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

// LeaderOf returns the replica that r considers the leader, or 0.
func LeaderOf(r *clusterpb.ReplicaStatus) uint64 {
	if r.Leader {
		return r.ReplicaId
	}
	return r.LeaderReplica
}

// NodeOf returns the node of a replica, or 0 if the descriptor lacks the replica.
func NodeOf(d *metapb.RangeDescriptor, replica uint64) uint64 {
	return desc.Replica(d, base.ReplicaID(replica)).GetNodeId()
}
