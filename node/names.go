package node

import (
	"net"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
)

// hostsDir is the directory in the store that has the last known addresses of host names.
const hostsDir = "hosts"

// learnAddresses looks up the host names that this node has never resolved. It may first need them during a failover,
// when DNS may be down too. It does not block.
func (n *Node) learnAddresses() {
	for host := range n.memberHosts() {
		if len(n.hosts.Known(host)) == 0 {
			n.hosts.Refresh(host)
		}
	}
}

// refreshAddresses periodically looks up all host names, so that the last known addresses are recent.
func (n *Node) refreshAddresses() {
	for {
		select {
		case <-periodic.After(n.disk.Node(), lookupInterval):
		case <-n.ctx.Done():
			return
		}
		for host := range n.memberHosts() {
			n.hosts.Refresh(host)
		}
	}
}

// lookupWarning describes one failed look-up of a node's host name, or returns "". The agents report their own.
func (n *Node) lookupWarning() (warning string) {
	for host, isOfNode := range n.memberHosts() {
		if isOfNode {
			warning = max(warning, n.hosts.Warning(host))
		}
	}
	return warning
}

// memberHosts returns the hosts of all nodes and of their databases. The value is true for those of nodes.
func (n *Node) memberHosts() map[string]bool {
	all := map[string]bool{}
	add := func(address string, isOfNode bool) {
		if host, _, err := net.SplitHostPort(address); err == nil {
			all[host] = all[host] || isOfNode
		}
	}
	for _, record := range n.registry.Nodes() {
		if _, isMember := n.registry.Address(base.NodeID(record.NodeId)); !isMember {
			continue
		}
		add(record.Address, true)
		for _, agent := range record.Agents {
			add(agent.Endpoint, false)
		}
	}
	return all
}
