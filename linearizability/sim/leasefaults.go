package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// leaseKinds are faults that target leader leases. Other faults rarely hit the fraction of a second in which an old
// lease is still valid.
var leaseKinds = []kind{
	{"bounce", killClass, "restart processes before their support promises expire",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For, f.Amount = between(r, time.Millisecond, 150*time.Millisecond), 1+r.Int63n(int64(p.Nodes))
		}, bounce},
	{"bounce-cut", oneWayClass, "isolate a leader while its followers restart", func(r *base.Rand, p *Plan, f *Fault) {
		f.Node, f.Range = Leader, int(r.Int63n(int64(p.Ranges+1)))
		f.For, f.Amount = between(r, 500*time.Millisecond, 3*time.Second), 1+r.Int63n(80)
	}, bounceCut},
	{"transfer-deaf", rangeClass, "transfer leadership, and cut the links to the old leader",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.Range, f.Node = int(r.Int63n(int64(p.Ranges+1))), int(r.Int63n(int64(p.Nodes)))
			f.For, f.Amount = between(r, 500*time.Millisecond, 3*time.Second), r.Int63n(10)
		}, transferAndCut},
}

// bounce kills Amount nodes, with the fault's target last in line, and restarts them after a moment.
func bounce(in *injector, f *Fault) (func(), bool) {
	first := in.node(f)
	if first == nil {
		return nil, false
	}
	var victims []*node
	for i := range in.world.nodes {
		v := in.world.nodes[(first.index+1+i)%len(in.world.nodes)]
		if int64(len(victims)) < f.Amount && v.process != nil {
			victims = append(victims, v)
		}
	}
	for _, v := range victims {
		v.kill()
	}
	return func() {
		for _, v := range victims {
			restart(v)
		}
	}, len(victims) > 0
}

// bounceCut isolates the leader, kills the other nodes, and restarts them after Amount milliseconds.
func bounceCut(in *injector, f *Fault) (func(), bool) {
	l := in.node(f)
	if l == nil || l.process == nil {
		return nil, false
	}
	var edges []edge
	var victims []*node
	for _, v := range in.world.nodes {
		if v == l {
			continue
		}
		edges = append(edges, bothWays(l.index, v.index)...)
		if v.process != nil {
			victims = append(victims, v)
		}
	}
	mend := in.cutEdges(edges, allClasses...)
	for _, v := range victims {
		v.kill()
	}
	in.world.queue.put(in.world.now+time.Duration(f.Amount)*time.Millisecond, func() {
		for _, v := range victims {
			restart(v)
		}
	})
	return mend, true
}

// transferAndCut transfers leadership and, after Amount milliseconds, cuts all links to the former leader.
func transferAndCut(in *injector, f *Fault) (func(), bool) {
	r := in.world.ranges[f.Range%len(in.world.ranges)]
	l := in.world.leader(r)
	if l == nil || l.pauses > 0 {
		return nil, false
	}
	st, _ := l.process.driver.Status(r.id)
	to := desc.ReplicaOn(st.Descriptor, in.world.nodes[f.Node%len(in.world.nodes)].id)
	if to == nil || base.NodeID(to.NodeId) == l.id {
		return nil, false
	}
	l.process.do(func() { l.process.store.Transfer(r.id, base.ReplicaID(to.ReplicaId)) })
	var edges []edge
	for i := range in.world.nodes {
		if i != l.index {
			edges = append(edges, edge{i, l.index})
		}
	}
	ended := false
	var mend func()
	in.world.queue.put(in.world.now+time.Duration(f.Amount)*time.Millisecond, func() {
		if !ended {
			mend = in.cutEdges(edges, allClasses...)
		}
	})
	return func() {
		ended = true
		if mend != nil {
			mend()
		}
	}, true
}
