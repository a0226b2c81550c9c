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

// MaxFounders is the highest result of Founders.
const MaxFounders = 3

// Founders returns how many of a release's pods create the cluster together, and by default have a copy of the
// database. They are those with the lowest ordinals. Every such set includes the first pod, so there cannot be two
// clusters.
func Founders(replicas int) int {
	if replicas < MaxFounders {
		return 1
	}
	return MaxFounders
}

// Member identifies the node of a store.
type Member struct {
	Cluster string `yaml:"cluster"` // as in State
	Node    uint64 `yaml:"node"`
}

// Start is the way in which a pod starts its node.
type Start int

// The ways to start a node.
const (
	Resume    Start = iota // the store belongs to a member
	Bootstrap              // the node creates the cluster, together with the other founders
	Join                   // the node needs a token from the manager
)

// HowToStart decides how the pod with an ordinal starts. m is nil if its store is not known to belong to a node.
func HowToStart(ordinal int, m *Member, s State) Start {
	switch {
	case m != nil && s.Cluster == "":
		return Resume // the cluster has just been created, or the state was deleted
	case m != nil && m.Cluster == s.Cluster && !slices.Contains(s.Removed, m.Node):
		return Resume
	case s.Cluster == "" && ordinal < Founders(s.Replicas):
		return Bootstrap
	}
	return Join
}

// NextToAdmit returns the pod that gets the next join token, or nil. previous is the name of the last pod that got one.
// The pods take turns, so that one that cannot join blocks no other.
func NextToAdmit(pods []Pod, previous string) *Pod {
	after := slices.IndexFunc(pods, func(p Pod) bool { return p.Name == previous })
	for i := range pods {
		if p := &pods[(after+1+i)%len(pods)]; p.UID != "" && p.Request != "" && p.Request != Joining {
			return p
		}
	}
	return nil
}

// WhyNotAdmit returns why a pod may not replace the node that has its name, or "". A replaced node can never return, so
// every range must have a majority without it. Otherwise its volume may be the only way to end the outage.
func WhyNotAdmit(pod string, nodes []*clusterpb.NodeEntry, ranges []*clusterpb.IndexedRange) string {
	var former base.NodeID
	alive := map[base.NodeID]bool{}
	for _, n := range nodes {
		switch id := base.NodeID(n.Node.NodeId); {
		case liveness.IsFinal(n.Node.State):
		case n.Node.Name == pod:
			former = id
		default:
			alive[id] = n.Reachable
		}
	}
	for _, r := range ranges {
		if desc.ReplicaOn(r.Descriptor_, former) != nil &&
			!desc.HasQuorum(r.Descriptor_, func(id base.NodeID) bool { return alive[id] }) {
			return fmt.Sprintf("%s of %s has no majority without the former node of %s: see cairn status",
				base.RangeID(r.Descriptor_.RangeId), r.Keyspace, pod)
		}
	}
	return ""
}

// Removed returns the value of State.Removed.
func Removed(nodes []*metapb.NodeRecord) (ids []uint64) {
	for _, n := range nodes {
		if liveness.IsFinal(n.State) {
			ids = append(ids, n.NodeId)
		}
	}
	slices.Sort(ids)
	return ids
}
