package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// oneWayKinds are partial failures of links. They cut only one direction, one class of frames or the links to clients,
// or they leave connections half-open.
var oneWayKinds = []kind{
	{"one-way", oneWayClass, "cut all links of a node in one direction", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 10*time.Second), r.Int63n(2)
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil {
			return nil, false
		}
		var edges []edge
		for _, o := range in.others(n.index) {
			if f.Amount == 0 {
				edges = append(edges, edge{n.index, o})
			} else {
				edges = append(edges, edge{o, n.index})
			}
		}
		return in.cutEdges(edges, allClasses...), true
	}},
	{"one-way-pair", oneWayClass, "cut one direction of the link between two nodes",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For = between(r, 500*time.Millisecond, 12*time.Second)
			f.Peers, f.Amount = []int{int(r.Int63n(int64(p.Nodes)))}, r.Int63n(2)
		}, func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil || n.index == f.Peers[0] {
				return nil, false
			}
			return in.cutEdges(bothWays(n.index, f.Peers[0])[f.Amount:][:1], allClasses...), true
		}},
	{"half-open", oneWayClass, "restart a process while the other nodes keep their connections to the old one",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For = between(r, 200*time.Millisecond, 5*time.Second)
		}, halfOpen},
	{"cut-class", oneWayClass, "drop all frames of one class of a node", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 8*time.Second), r.Int63n(int64(numClasses))
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil {
			return nil, false
		}
		return in.cutEdges(in.linksTo(n.index), class(f.Amount)), true
	}},
	{"cut-clients", oneWayClass, "cut the links between clients and a node, in one or both directions",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For, f.Amount = between(r, 500*time.Millisecond, 8*time.Second), r.Int63n(3)
		}, func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil {
				return nil, false
			}
			e := bothWays(n.index, in.world.net.clientEndpoint())
			if f.Amount < 2 {
				e = e[f.Amount : f.Amount+1]
			}
			return in.cutEdges(e, classControl), true
		}},
}

// linksTo returns both directions between a node and every other node.
func (in *injector) linksTo(i int) (edges []edge) {
	for _, o := range in.others(i) {
		edges = append(edges, bothWays(i, o)...)
	}
	return edges
}

// halfOpen restarts a process while its links are cut, so that no other node notices the reset of its connections. The
// resets arrive after the links are mended, possibly after frames of the new process.
func halfOpen(in *injector, f *Fault) (func(), bool) {
	n := in.node(f)
	if n == nil || n.process == nil {
		return nil, false
	}
	dead := n.incarnation
	mend := in.cutEdges(in.linksTo(n.index), allClasses...)
	n.kill()
	restart(n)
	return func() {
		mend()
		in.world.resetConnections(n.index, dead)
	}, true
}
