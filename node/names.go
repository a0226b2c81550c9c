package node

import (
	"net"

	"github.com/cairndb/cairn/internal/base"
)

// hostsDir is the directory in the store that has the last known addresses of host names.
const hostsDir = "hosts"

// learnAddresses looks up the host names of other nodes and of their databases that this node has never resolved. It
// may first need them during a failover, when DNS may be down too. It does not block.
func (n *Node) learnAddresses() {
	learn := func(address string) {
		if host, _, err := net.SplitHostPort(address); err == nil && len(n.hosts.Known(host)) == 0 {
			n.hosts.Refresh(host)
		}
	}
	for _, record := range n.registry.Nodes() {
		if _, isMember := n.registry.Address(base.NodeID(record.NodeId)); !isMember {
			continue
		}
		learn(record.Address)
		for _, agent := range record.Agents {
			learn(agent.Endpoint)
		}
	}
}
