package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// kind defines a kind of fault: draw chooses its parameters, begin injects it and returns a function that ends it.
// fired is false if the fault had no effect.
type kind struct {
	Kind  FaultKind
	Class string // the fault class, such as killClass
	About string
	draw  func(r *base.Rand, p *Plan, f *Fault)
	begin func(in *injector, f *Fault) (end func(), fired bool)
}

func kindNamed(k FaultKind) (*kind, bool) {
	for i := range kinds {
		if kinds[i].Kind == k {
			return &kinds[i], true
		}
	}
	return nil, false
}

// between draws a duration from [lo, hi].
func between(r *base.Rand, lo, hi time.Duration) time.Duration {
	return lo + time.Duration(r.Int63n(int64(hi-lo)+1))
}

// drawTarget draws the target node of a fault, which is a leader with a probability of one third.
func drawTarget(r *base.Rand, p *Plan, f *Fault) {
	f.Node = int(r.Int63n(int64(p.Nodes)))
	f.Range = int(r.Int63n(int64(p.Ranges + 1)))
	if r.Int63n(3) == 0 {
		f.Node = Leader
	}
}

// Arguments of crash.
const (
	loseUnsynced, keepUnsynced = true, false
	allNodes                   = 9 // more nodes than Draw ever puts into a plan
)

// crash returns a fault that kills up to n nodes. If lose is set, each loses up to Amount percent of its unsynced data.
func crash(lose bool, n int) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		first := in.node(f)
		if first == nil {
			return nil, false
		}
		var victims []*node
		for i := range in.world.nodes {
			v := in.world.nodes[(first.index+i)%len(in.world.nodes)]
			if len(victims) < n && v.process != nil {
				victims = append(victims, v)
			}
		}
		for _, v := range victims {
			if lose {
				v.crash(f.Amount)
			} else {
				v.kill()
			}
		}
		return func() {
			for _, v := range victims {
				restart(v)
			}
		}, len(victims) > 0
	}
}

func pauseSome(n int) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		first := in.node(f)
		if first == nil {
			return nil, false
		}
		var victims []*node
		for i := range in.world.nodes {
			v := in.world.nodes[(first.index+i)%len(in.world.nodes)]
			if len(victims) < n && v.process != nil {
				victims = append(victims, v)
				v.pause()
			}
		}
		return func() {
			for _, v := range victims {
				v.resume()
			}
		}, len(victims) > 0
	}
}

var allClasses = []class{classRaft, classControl, classBulk, classSupport}

type edge struct{ from, to int }

func (in *injector) cutEdges(edges []edge, cs ...class) func() {
	for _, e := range edges {
		in.world.net.cut(e.from, e.to, cs...)
	}
	return func() {
		for _, e := range edges {
			in.world.net.mend(e.from, e.to, cs...)
		}
	}
}

func bothWays(a, b int) []edge { return []edge{{a, b}, {b, a}} }

// partitionLinks returns the links to cut for a partition.
func (in *injector) partitionLinks(f *Fault) (edges []edge, ok bool) {
	w := in.world
	n := len(w.nodes)
	first := in.node(f)
	if first == nil {
		return nil, false
	}
	at := func(i int) int { return (first.index + i) % n }
	switch f.Amount % 4 {
	case 0: // isolate one node
		for i := 1; i < n; i++ {
			edges = append(edges, bothWays(first.index, at(i))...)
		}
	case 1: // halves
		for i := range n {
			for j := range i {
				if (i < (n+1)/2) != (j < (n+1)/2) {
					edges = append(edges, bothWays(at(i), at(j))...)
				}
			}
		}
	case 2: // ring: each node reaches only its neighbors
		for i := range n {
			for j := range i {
				if d := i - j; d != 1 && d != n-1 || n == 3 && i == 2 && j == 0 {
					edges = append(edges, bothWays(at(i), at(j))...)
				}
			}
		}
	case 3: // bridge: two halves, and one node that reaches both
		for i := 1; i < n; i++ {
			for j := 1; j < i; j++ {
				if (i <= n/2) != (j <= n/2) {
					edges = append(edges, bothWays(at(i), at(j))...)
				}
			}
		}
	}
	return edges, len(edges) > 0
}

func (in *injector) forEachLink(i int, f func(*link)) {
	for k := range in.world.net.links {
		if k != i {
			f(&in.world.net.links[i][k])
			f(&in.world.net.links[k][i])
		}
	}
}

// linkFault returns a fault that changes all links of a node. It calls set with sign 1 when it begins, and -1 when it
// ends.
func linkFault(set func(l *link, f *Fault, sign int)) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil {
			return nil, false
		}
		in.forEachLink(n.index, func(l *link) { set(l, f, 1) })
		return func() { in.forEachLink(n.index, func(l *link) { set(l, f, -1) }) }, true
	}
}

func nodeFault(f func(in *injector, n *node, f *Fault) func()) func(in *injector, f *Fault) (func(), bool) {
	return func(in *injector, fault *Fault) (func(), bool) {
		n := in.node(fault)
		if n == nil {
			return nil, false
		}
		return f(in, n, fault), true
	}
}

// crashPoints are the named places at which the fault crash-at can crash a process: see process.reachPoint.
var crashPoints = []string{
	"before append", "after append", "before sync", "after sync", "before send",
	"before apply", "after apply", "before ingest", "after ingest",
}

// kinds lists all kinds of faults. Draw depends on their order.
var kinds = append([]kind{
	{"kill", killClass, "kill a process", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 100*time.Millisecond, 5*time.Second)
	}, crash(keepUnsynced, 1)},
	{"kill-minority", killClass, "kill the largest possible minority", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 100*time.Millisecond, 4*time.Second)
	}, func(in *injector, f *Fault) (func(), bool) {
		return crash(keepUnsynced, (len(in.world.nodes)-1)/2)(in, f)
	}},
	{"kill-all", killClass, "kill all processes", func(r *base.Rand, p *Plan, f *Fault) {
		f.For = between(r, 100*time.Millisecond, 2*time.Second)
	}, crash(keepUnsynced, allNodes)},
	{"kill-unsynced", powerLossClass, "power failure of a machine: unsynced data is lost",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For, f.Amount = between(r, 100*time.Millisecond, 5*time.Second), r.Int63n(101)
		}, crash(loseUnsynced, 1)},
	{"kill-all-unsynced", powerLossClass, "power failure of all machines", func(r *base.Rand, p *Plan, f *Fault) {
		f.For, f.Amount = between(r, 100*time.Millisecond, 2*time.Second), r.Int63n(101)
	}, crash(loseUnsynced, allNodes)},
	{"pause", pauseClass, "pause a process (SIGSTOP)", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 500*time.Millisecond, 12*time.Second)
	}, pauseSome(1)},
	{"pause-majority", pauseClass, "pause a majority of the processes", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 500*time.Millisecond, 4*time.Second)
	}, func(in *injector, f *Fault) (func(), bool) { return pauseSome(len(in.world.nodes)/2+1)(in, f) }},
	{"partition", partitionClass, "network partition: isolated node, halves, ring or bridge",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For, f.Amount = between(r, 500*time.Millisecond, 10*time.Second), r.Int63n(4)
		}, func(in *injector, f *Fault) (func(), bool) {
			edges, ok := in.partitionLinks(f)
			if !ok {
				return nil, false
			}
			return in.cutEdges(edges, allClasses...), true
		}},
	{"cut-pair", cutPairClass, "cut the link between two nodes", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Peers = between(r, 500*time.Millisecond, 12*time.Second), []int{int(r.Int63n(int64(p.Nodes)))}
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil || n.index == f.Peers[0] {
			return nil, false
		}
		return in.cutEdges(bothWays(n.index, f.Peers[0]), allClasses...), true
	}},
	{"delay", flakyLinkClass, "delay the frames of a node", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 10*time.Second), 10+r.Int63n(490)
	}, linkFault(func(l *link, f *Fault, sign int) {
		d := time.Duration(f.Amount) * time.Millisecond * time.Duration(sign)
		l.delay += d / 2
		l.jitter += d / 2
	})},
	{"loss", flakyLinkClass, "drop some frames of a node", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 10*time.Second), 10_000+r.Int63n(290_000)
	}, linkFault(func(l *link, f *Fault, sign int) { l.loss += int(f.Amount) * sign })},
	{"double", flakyLinkClass, "duplicate and reorder some frames of a node", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 10*time.Second), 10_000+r.Int63n(290_000)
	}, linkFault(func(l *link, f *Fault, sign int) {
		l.duplicate += int(f.Amount) * sign
		l.reorder += int(f.Amount) * sign
	})},
	{"hold", flakyLinkClass, "hold back all frames of a node, and deliver them at once",
		func(r *base.Rand, p *Plan, f *Fault) {
			drawTarget(r, p, f)
			f.For = between(r, 200*time.Millisecond, 6*time.Second)
		}, func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil {
				return nil, false
			}
			os := in.others(n.index)
			for _, o := range os {
				in.world.net.hold(n.index, o)
				in.world.net.hold(o, n.index)
			}
			return func() {
				for _, o := range os {
					in.world.net.release(n.index, o)
					in.world.net.release(o, n.index)
				}
			}, true
		}},
	{"flap", flakyLinkClass, "isolate a node repeatedly", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 2*time.Second, 10*time.Second), 100+r.Int63n(2000)
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil {
			return nil, false
		}
		edges, over := in.linksTo(n.index), false
		var mend func()
		var flip func()
		flip = func() {
			if over {
				return
			}
			if mend != nil {
				mend()
				mend = nil
			} else {
				mend = in.cutEdges(edges, allClasses...)
			}
			in.world.queue.put(in.world.now+time.Duration(f.Amount)*time.Millisecond, flip)
		}
		flip()
		return func() {
			over = true
			if mend != nil {
				mend()
			}
		}, true
	}},
	{"clock-step", clockClass, "wall clock jump", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.Amount = int64(between(r, 10*time.Millisecond, 10*time.Minute) / time.Millisecond)
		if r.Int63n(2) == 0 {
			f.Amount = 10 + r.Int63n(3000)
		}
		if r.Int63n(2) == 0 {
			f.Amount = -f.Amount
		}
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.wall.change(in.world.now, func(c *clock) {
			c.local = c.local.Add(time.Duration(f.Amount) * time.Millisecond)
		})
		return nil
	})},
	{"clock-drift", clockClass, "clock drift within the limits for leases", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 2*time.Second, 20*time.Second), r.Int63n(100_000)-50_000
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.clock.change(in.world.now, func(c *clock) { c.drift += int(f.Amount) })
		return func() { n.clock.change(in.world.now, func(c *clock) { c.drift -= int(f.Amount) }) }
	})},
	{"clock-freeze", clockClass, "stop a wall clock", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 500*time.Millisecond, 8*time.Second)
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.wall.change(in.world.now, func(c *clock) { c.frozen++ })
		return func() { n.wall.change(in.world.now, func(c *clock) { c.frozen-- }) }
	})},
	{"clock-strobe", clockClass, "wall clock jumps back and forth", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 2*time.Second, 8*time.Second), 50+r.Int63n(2000)
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		over := false
		d := time.Duration(f.Amount) * time.Millisecond
		var step func()
		step = func() {
			if over {
				return
			}
			n.wall.change(in.world.now, func(c *clock) { c.local = c.local.Add(d) })
			d = -d
			in.world.queue.put(in.world.now+150*time.Millisecond, step)
		}
		step()
		return func() { over = true }
	})},
	{"sync-stall", diskClass, "block the syncs of a disk", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = []time.Duration{time.Second, 4 * time.Second, 25 * time.Second, 0}[r.Int63n(4)]
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.slow.stall(in.world.now)
		return func() {
			n.slow.resume(in.world.now)
			if p := n.process; p != nil {
				p.wake()
			}
		}
	})},
	{"sync-slow", diskClass, "slow down the syncs of a disk up to 100 times", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, time.Second, 15*time.Second), 2+r.Int63n(100)
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.slow.factors = append(n.slow.factors, f.Amount) // several faults may be active
		return func() {
			i := slices.Index(n.slow.factors, f.Amount)
			n.slow.factors = slices.Delete(n.slow.factors, i, i+1)
		}
	})},
	{"disk-error", diskClass, "I/O errors of a disk, which stop the process", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 100*time.Millisecond, 4*time.Second)
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil || n.process == nil {
			return nil, false
		}
		p := n.process
		p.diskFailed = true
		p.eng.err = fmt.Errorf("%s: %w", n.id, errDisk)
		return func() {
			p.eng.err = nil
			restart(n)
		}, true
	}},
	{"move", membershipClass, "move a range to other nodes", func(r *base.Rand, p *Plan, f *Fault) {
		f.Range = int(r.Int63n(int64(p.Ranges + 1)))
		perm := make([]int, p.Nodes)
		for i := range perm {
			perm[i] = i
			k := int(r.Int63n(int64(i + 1)))
			perm[i], perm[k] = perm[k], perm[i]
		}
		f.Peers = perm[:3]
	}, func(in *injector, f *Fault) (func(), bool) {
		var on []base.NodeID
		for _, i := range f.Peers {
			on = append(on, base.NodeID(i+1))
		}
		in.world.ranges[f.Range%len(in.world.ranges)].relocate(on...)
		return nil, true
	}},
	{"churn", rangeClass, "move ranges continuously", func(r *base.Rand, p *Plan, f *Fault) {
		f.For, f.Amount = between(r, 5*time.Second, 20*time.Second), 300+r.Int63n(3000)
	}, func(in *injector, f *Fault) (func(), bool) {
		if len(in.world.nodes) == 3 {
			return nil, false
		}
		over := false
		var again func()
		again = func() {
			if over {
				return
			}
			in.moveToRandomNodes(in.world.ranges[in.rand.Int63n(int64(len(in.world.ranges)))])
			in.world.queue.put(in.world.now+time.Duration(f.Amount)*time.Millisecond, again)
		}
		again()
		return func() { over = true }, true
	}},
	{"transfer", rangeClass, "transfer the leadership of a range", func(r *base.Rand, p *Plan, f *Fault) {
		f.Range, f.Node = int(r.Int63n(int64(p.Ranges+1))), int(r.Int63n(int64(p.Nodes)))
	}, func(in *injector, f *Fault) (func(), bool) {
		r := in.world.ranges[f.Range%len(in.world.ranges)]
		l := in.world.leader(r)
		if l == nil || l.pauses > 0 {
			return nil, false
		}
		st, _ := l.process.driver.Status(r.id)
		to := desc.ReplicaOn(st.Descriptor, in.world.nodes[f.Node].id)
		if to == nil || l.index == f.Node {
			return nil, false
		}
		l.process.do(func() { l.process.store.Transfer(r.id, base.ReplicaID(to.ReplicaId)) })
		return nil, true
	}},
	{"snapshot-cut", rangeClass, "break snapshot streams", func(r *base.Rand, p *Plan, f *Fault) {
		f.For = between(r, 500*time.Millisecond, 6*time.Second)
	}, func(in *injector, f *Fault) (func(), bool) {
		in.world.snapshotCuts++
		return func() { in.world.snapshotCuts-- }, true
	}},
	{"apply-stall", applyStallClass, "block the applies of a node", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For = between(r, 500*time.Millisecond, 8*time.Second)
	}, nodeFault(func(in *injector, n *node, f *Fault) func() {
		n.slow.applyStalls++
		return func() {
			n.slow.applyStalls--
			if p := n.process; p != nil {
				p.wake()
			}
		}
	})},
	{"crash-ingest", crashPointClass, "crash nodes before or after they ingest a snapshot",
		func(r *base.Rand, p *Plan, f *Fault) {
			f.Range = int(r.Int63n(int64(p.Ranges + 1)))
			f.For, f.Amount = between(r, 3*time.Second, 12*time.Second), r.Int63n(1000)
		}, armIngest},
	{"crash-at", crashPointClass, "crash a node at a crash point", func(r *base.Rand, p *Plan, f *Fault) {
		drawTarget(r, p, f)
		f.For, f.Amount = between(r, 500*time.Millisecond, 4*time.Second), r.Int63n(int64(len(crashPoints))*1000)
	}, func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if n == nil || n.process == nil || n.process.crashPoint != "" {
			return nil, false
		}
		p := n.process
		// Amount is a random number, from which all three parameters of the crash are derived.
		p.crashPoint = crashPoints[int(f.Amount)%len(crashPoints)]
		p.crashCountdown = 1 + f.Amount/int64(len(crashPoints))%20
		p.crashLoss = f.Amount / 10 % 101
		return func() {
			p.crashPoint = ""
			restart(n)
		}, true
	}},
}, slices.Concat(oneWayKinds, leaseKinds, splitKinds, mergeKinds,
	targetedKinds, staleStoreKinds, damageKinds)...)

// moveToRandomNodes moves a range to three random nodes.
func (in *injector) moveToRandomNodes(r *rangeInfo) {
	on := map[int]bool{}
	for len(on) < 3 {
		on[int(in.rand.Int63n(int64(len(in.world.nodes))))] = true
	}
	var nodes []base.NodeID
	for _, i := range sortedKeys(on) {
		nodes = append(nodes, base.NodeID(i+1))
	}
	r.relocate(nodes...)
}

// armIngest moves a range, and lets nodes crash when they ingest a snapshot.
func armIngest(in *injector, f *Fault) (func(), bool) {
	if len(in.world.nodes) == 3 {
		return nil, false
	}
	point := "before ingest"
	if f.Amount%2 == 1 {
		point = "after ingest"
	}
	in.moveToRandomNodes(in.world.ranges[f.Range%len(in.world.ranges)])
	armed := false
	for _, n := range in.world.nodes {
		if p := n.process; p != nil && p.crashPoint == "" {
			p.crashPoint, p.crashCountdown, p.crashLoss, armed = point, 1, f.Amount%101, true
		}
	}
	return func() {
		for _, n := range in.world.nodes {
			if n.process == nil {
				n.start()
			} else if n.process.crashPoint == point {
				n.process.crashPoint = ""
			}
		}
	}, armed
}
