package decide

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
)

// Recovery asks one pod to create the store of a new cluster from a snapshot. Only a Helm command makes this request.
// It ends with that pod, so that it cannot replace a cluster whose stores have come back since.
type Recovery struct {
	PodUID   string `yaml:"podUID"`
	Snapshot string `yaml:"snapshot"`          // the name of the file
	Key      string `yaml:"key"`               // the name of the Secret with the private key
	Failure  string `yaml:"failure,omitempty"` // it lasts until the next Helm command
}

// LackStores reports whether every pod has found that it has no store.
func (p Pods) LackStores() bool {
	mayHaveStore := func(pod Pod) bool { return pod.Request != Empty && pod.Request != HasData }
	return len(p.All) > 0 && !slices.ContainsFunc(p.All, mayHaveStore)
}

// NewRecovery returns the request for the pod with the newest snapshot. It is zero if no pod has one.
func NewRecovery(pods Pods, key string) (r Recovery) {
	for _, p := range pods.All {
		if p.Snapshot > r.Snapshot {
			r = Recovery{PodUID: p.UID, Snapshot: p.Snapshot, Key: key}
		}
	}
	return r
}

// Asks reports whether the pod with a UID has to restore the snapshot now.
func (r Recovery) Asks(uid string) bool { return r.PodUID != "" && r.PodUID == uid && r.Failure == "" }

// Recovered returns the state of the cluster that a snapshot was restored into. It forgets the lost nodes and their
// results. So the declaration is applied again, which may be newer than the snapshot.
func (s State) Recovered(cluster string) State {
	s.Cluster = cluster
	s.Recovery = Recovery{}
	s.Rediscovery = Waiting
	s.Removed = nil
	s.Admission = ""
	s.Restart = nil
	s.Rollout = Outcome{}
	s.Declaration = Outcome{}
	s.Applied = ""
	return s
}

// WhyNotRediscover returns why the copies of a restored group must not be counted yet, or "". Cairn waits only for the
// pods that the snapshot knows, but a later one may have the newest copy.
func WhyNotRediscover(pods Pods, nodes []*metapb.NodeRecord) string {
	for _, p := range pods.All {
		hasJoined := slices.ContainsFunc(nodes, func(n *metapb.NodeRecord) bool {
			return n.Name == p.Name && !liveness.IsFinal(n.State) && n.State != metapb.NodeState_NODE_STATE_JOINING
		})
		if !hasJoined {
			return p.Name + " has not joined the restored cluster"
		}
	}
	return ""
}

// WhyNotScaleIn returns why no pod may leave, or "". Until the rediscovery, Cairn does not know which pods have a copy,
// so its own checks would let the newest one go.
func WhyNotScaleIn(s State, pods Pods) string {
	if s.Rediscovery == Waiting && s.Replicas < len(pods.All) {
		return "the restored cluster has not found the copies of the database yet, and any pod may have the newest"
	}
	return ""
}
