package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// peers is the state of the connections to other nodes. A connection is down after keepaliveTimeout without a frame, or
// after a reset.
type peers struct {
	down      []bool
	lastFrame []time.Duration // true time of the last frame from each node
}

// Keepalive parameters of the transport.
const (
	keepaliveInterval = 500 * time.Millisecond
	keepaliveTimeout  = 3 * time.Second
)

func newPeers(n *node) peers {
	p := peers{down: make([]bool, len(n.world.nodes)), lastFrame: make([]time.Duration, len(n.world.nodes))}
	for i := range p.lastFrame {
		p.lastFrame[i] = n.world.now
	}
	return p
}

// heardFrom records that a frame from a node has arrived.
func (p *process) heardFrom(i int) {
	p.peers.down[i], p.peers.lastFrame[i] = false, p.node.world.now
}

// sendKeepalives sends keepalives, and closes connections after keepaliveTimeout.
func (p *process) sendKeepalives() {
	n, w := p.node, p.node.world
	for i, o := range w.nodes {
		if i == n.index {
			continue
		}
		w.net.send(n.index, i, classControl, 0 /* size */, func() {
			if q := o.process; q != nil {
				q.do(func() { q.heardFrom(n.index) })
			}
		})
		if !p.peers.down[i] && w.now-p.peers.lastFrame[i] > keepaliveTimeout {
			p.onPeerDown(i, anyIncarnation)
		}
	}
	p.later(keepaliveInterval, p.sendKeepalives)
}

// anyIncarnation matches all processes of a node.
const anyIncarnation base.Incarnation = 0

// onPeerDown handles the loss of the connection to node i. A reset may arrive after that node has restarted, so
// incarnation identifies the process whose connection ended.
func (p *process) onPeerDown(i int, incarnation base.Incarnation) {
	p.node.world.count("connections lost")
	p.node.world.tracef("%s loses the connection to node %d (incarnation %d), last frame at %s",
		p.node.id, i+1, incarnation, p.peers.lastFrame[i])
	if incarnation == anyIncarnation || p.node.world.nodes[i].incarnation == incarnation {
		p.peers.down[i] = true
		p.store.Unreachable(base.NodeID(i + 1))
		p.store.OnRefused(base.NodeID(i + 1)) // even if the peer is alive: a firewall may refuse connections too
	}
	p.gateway.onPeerDown(base.NodeID(i+1), incarnation)
}

// resetConnections ends the connections of the other nodes to one incarnation of a node. The network may lose a reset.
func (w *world) resetConnections(i int, incarnation base.Incarnation) {
	for _, o := range w.nodes {
		if o.index == i || o.process == nil {
			continue
		}
		p := o.process
		w.net.send(i, o.index, classControl, 0 /* size */, func() { p.do(func() { p.onPeerDown(i, incarnation) }) })
	}
}
