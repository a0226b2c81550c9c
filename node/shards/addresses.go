package shards

import (
	"maps"

	"github.com/cairndb/cairn/internal/base"
)

// addressWatch notices that another node's database has a new endpoint, and tells the local copies. Such a change
// alters no descriptor, so nothing else would. Only the goroutine of the group's monitor uses it.
type addressWatch struct {
	host     *host
	registry *registry
	group    *localGroup

	endpoints map[base.NodeID]string // as of the previous check
}

// check compares the endpoints with those of the previous call. It takes time in proportion to the number of nodes,
// unless an endpoint has changed.
func (w *addressWatch) check() {
	endpoints := map[base.NodeID]string{}
	for _, n := range w.host.nodes.Nodes() {
		for _, a := range n.Agents {
			if a.Group == w.group.Name {
				endpoints[base.NodeID(n.NodeId)] = a.Endpoint
			}
		}
	}
	changed := maps.Clone(endpoints)
	maps.DeleteFunc(changed, func(n base.NodeID, endpoint string) bool {
		previous, isKnown := w.endpoints[n]
		return !isKnown || previous == endpoint
	})
	w.endpoints = endpoints
	if len(changed) == 0 {
		return
	}
	for _, c := range w.registry.ofGroup(w.group) {
		for _, r := range c.descriptor().GetReplicas() {
			if _, ok := changed[base.NodeID(r.NodeId)]; ok {
				c.onAddressChanged()
			}
		}
	}
}
