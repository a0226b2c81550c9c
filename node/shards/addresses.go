package shards

import (
	"maps"

	"github.com/cairndb/cairn/internal/base"
)

// addressWatch notices that another node's database has a new endpoint, and tells the local copies. Such a change
// alters no descriptor, so nothing else would. It is not safe for concurrent use.
type addressWatch struct {
	host     *host
	registry *registry
	group    *localGroup

	endpoints map[base.NodeID]string // as of the previous check
}

// check compares the endpoints with those of the previous call. It takes time in proportion to the number of nodes,
// unless an endpoint has changed or become known. The first call must precede the steps of the copies.
func (w *addressWatch) check() {
	endpoints := map[base.NodeID]string{}
	for _, n := range w.host.nodes.Nodes() {
		for _, a := range n.Agents {
			if a.Group == w.group.Name {
				endpoints[base.NodeID(n.NodeId)] = a.Endpoint
			}
		}
	}
	previous := w.endpoints
	w.endpoints = endpoints
	changed := maps.Clone(endpoints)
	maps.DeleteFunc(changed, func(n base.NodeID, endpoint string) bool { return previous[n] == endpoint })
	if len(changed) == 0 || previous == nil {
		return
	}
	for _, c := range w.registry.ofGroup(w.group) {
		if w.group.raft() == nil && c.serving.Load() == nil { // such a follower needs only the leader's endpoint
			continue
		}
		for _, r := range c.descriptor().GetReplicas() {
			if _, ok := changed[base.NodeID(r.NodeId)]; ok {
				c.onAddressChanged()
			}
		}
	}
}
