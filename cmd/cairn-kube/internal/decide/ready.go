package decide

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
)

// The states in which a database does its job, as its agent reports them.
const (
	RolePrimary  = "primary"
	RoleStandby  = "standby"
	RoleObserver = "observer"
)

// Server is one of a pod's servers, as its agent reports it.
type Server struct {
	Shard uint32
	State string
}

// RoleOf returns the state of a pod's most important server, or "" if it has none.
func RoleOf(servers []Server) string {
	role := ""
	for _, s := range servers {
		if role == "" || s.State == RolePrimary || !Serves(role) && Serves(s.State) {
			role = s.State
		}
	}
	return role
}

// AllServe reports whether a pod has servers, and all of them lead or stream.
func AllServe(servers []Server) bool {
	return len(servers) > 0 && !slices.ContainsFunc(servers, func(s Server) bool { return !Serves(s.State) })
}

// Leads reports whether a database in a state is the primary, or was elected and is being promoted.
func Leads(role string) bool { return role == RolePrimary || role == "promoting" }

// Serves reports whether a database in a state leads or streams.
func Serves(role string) bool {
	return role == RolePrimary || role == RoleStandby || role == RoleObserver
}

// WhyNotSettled returns why a pod does not make up for its lost node yet, or "". Until then the pod must use up the
// disruption budget, because some range has one vote less than its descriptor shows.
func WhyNotSettled(pod string, nodes []*metapb.NodeRecord, ranges []*clusterpb.IndexedRange) string {
	for _, n := range nodes {
		if n.Name != pod || !liveness.IsFinal(n.State) {
			continue
		}
		for _, r := range ranges {
			if desc.ReplicaOn(r.Descriptor_, base.NodeID(n.NodeId)) != nil {
				return fmt.Sprintf("%s of %s still has a replica on the former node of this pod",
					base.RangeID(r.Descriptor_.RangeId), r.Keyspace)
			}
		}
	}
	return ""
}

// WhyNotVoting returns why a pod that serves only some of its shards is not ready, or "". A copy that does not vote
// yet does not count, because all pods may receive new copies at once while Cairn balances the shards.
func WhyNotVoting(self uint64, shards []*clusterpb.IndexedRange, servers []Server) string {
	for _, r := range shards {
		own := desc.ReplicaOn(r.Descriptor_, base.NodeID(self))
		if own == nil || own.Kind == desc.Witness {
			continue
		}
		votes, _ := desc.Votes(own.Role)
		serves := func(s Server) bool { return s.Shard == desc.ShardNumber(r.Descriptor_) && Serves(s.State) }
		if votes && !slices.ContainsFunc(servers, serves) {
			return "its copy of " + desc.ShardName(r.Descriptor_) + " neither leads nor streams"
		}
	}
	return ""
}

// WhyNotSpare returns why a pod whose database does not serve is not ready, or "". It is ready if no shard needs its
// database, so that a spare or a witness does not use up the disruption budget.
func WhyNotSpare(self uint64, shards []*clusterpb.IndexedRange, policy *metapb.PlacementPolicy) string {
	for _, r := range shards {
		own := desc.ReplicaOn(r.Descriptor_, base.NodeID(self))
		voters := slices.DeleteFunc(slices.Clone(r.Descriptor_.Replicas), func(r *metapb.Replica) bool {
			inNew, _ := desc.Votes(r.Role)
			return !inNew
		})
		switch wanted := int(policy.GetReplicas() + policy.GetWitnesses()); {
		case own != nil && own.Kind != desc.Witness:
			return "its copy of " + desc.ShardName(r.Descriptor_) + " neither leads nor streams"
		case own == nil && len(voters) < wanted:
			return fmt.Sprintf("%s has %d of %d voters", desc.ShardName(r.Descriptor_), len(voters), wanted)
		}
	}
	return ""
}
