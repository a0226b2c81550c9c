package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// leaseKinds are faults that target leader leases. Other faults rarely hit the fraction of a second in which an old
// lease is still valid.
var leaseKinds = []kind{
	{"bounce", "F01", "restart processes before their support promises expire", func(r *base.Rand, p *Plan, f *Fault) {
		someNode(r, p, f)
		f.For, f.Amount = between(r, time.Millisecond, 150*time.Millisecond), 1+r.Int63n(int64(p.Nodes))
	}, bounce},
	{"bounce-cut", "F06", "isolate a leader while its followers restart", func(r *base.Rand, p *Plan, f *Fault) {
		f.Node, f.Range = Leader, int(r.Int63n(int64(p.Ranges+1)))
		f.For, f.Amount = between(r, 500*time.Millisecond, 3*time.Second), 1+r.Int63n(80)
	}, bounceCut},
	{"transfer-deaf", "F12", "transfer leadership, and cut the links to the old leader",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.Range, f.Node = int(r.Int63n(int64(p.Ranges+1))), int(r.Int63n(int64(p.Nodes)))
			f.For, f.Amount = between(r, 500*time.Millisecond, 3*time.Second), r.Int63n(10)
		}, transferDeaf},
}

// bounce kills Amount nodes, followers first, and restarts them after a moment.
func bounce(in *injector, f *Fault) (func(), bool) {
	first := in.node(f)
	if first == nil {
		return nil, false
	}
	var hit []*node
	for i := range in.w.nodes {
		v := in.w.nodes[(first.i+1+i)%len(in.w.nodes)]
		if int64(len(hit)) < f.Amount && v.process != nil {
			hit = append(hit, v)
		}
	}
	for _, v := range hit {
		v.crash(0)
	}
	return func() {
		for _, v := range hit {
			restart(v)
		}
	}, len(hit) > 0
}

// bounceCut isolates the leader, kills the other nodes, and restarts them after Amount milliseconds.
func bounceCut(in *injector, f *Fault) (func(), bool) {
	l := in.node(f)
	if l == nil || l.process == nil {
		return nil, false
	}
	var edges []edge
	var hit []*node
	for _, v := range in.w.nodes {
		if v == l {
			continue
		}
		edges = append(edges, bothWays(l.i, v.i)...)
		if v.process != nil {
			hit = append(hit, v)
		}
	}
	mend := in.cutEdges(edges, allClasses...)
	for _, v := range hit {
		v.crash(0)
	}
	in.w.queue.put(in.w.now+time.Duration(f.Amount)*time.Millisecond, func() {
		for _, v := range hit {
			restart(v)
		}
	})
	return mend, true
}

// transferDeaf transfers leadership and, after Amount milliseconds, cuts all links to the former leader.
func transferDeaf(in *injector, f *Fault) (func(), bool) {
	r := in.w.ranges[f.Range%len(in.w.ranges)]
	l := in.w.leader(r)
	if l == nil || l.pauses > 0 {
		return nil, false
	}
	st, _ := l.process.driver.Status(r.id)
	to := desc.ReplicaOn(st.Descriptor, in.w.nodes[f.Node%len(in.w.nodes)].id)
	if to == nil || base.NodeID(to.NodeId) == l.id {
		return nil, false
	}
	l.process.do(func() { l.process.store.Transfer(r.id, base.ReplicaID(to.ReplicaId)) })
	var edges []edge
	for i := range in.w.nodes {
		if i != l.i {
			edges = append(edges, edge{i, l.i})
		}
	}
	over := false
	var mend func()
	in.w.queue.put(in.w.now+time.Duration(f.Amount)*time.Millisecond, func() {
		if !over {
			mend = in.cutEdges(edges, allClasses...)
		}
	})
	return func() {
		if over = true; mend != nil {
			mend()
		}
	}, true
}
