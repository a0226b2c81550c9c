package sim

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// injector starts and ends the faults of a plan.
type injector struct {
	world  *world
	rand   *base.Rand
	active []*activeFault // in order of their start
	healed bool
}

// activeFault is a fault that has not ended.
type activeFault struct {
	fault *Fault
	end   func()
}

func newInjector(w *world) *injector { return &injector{world: w, rand: w.randomStream("faults")} }

// schedule queues the faults of the plan, relative to the current time.
func (in *injector) schedule() {
	for i := range in.world.plan.Faults {
		f := &in.world.plan.Faults[i]
		in.world.queue.put(in.world.now+f.At, func() { in.begin(f) })
	}
}

// begin starts a fault.
func (in *injector) begin(f *Fault) {
	w := in.world
	k, ok := kindNamed(f.Kind)
	if !ok {
		w.violate("plan", "unknown fault %q", f.Kind)
		return
	}
	if in.healed {
		return
	}
	end, fired := k.begin(in, f)
	if !fired {
		return
	}
	w.result.Fired[f.Kind]++
	w.hashEvent(noteFault, uint64(f.At), uint64(len(w.result.Fired)))
	w.tracef("FAULT %s node %d peers %v range %d amount %d for %s", f.Kind, f.Node+1, f.Peers, f.Range, f.Amount, f.For)
	if end == nil {
		return
	}
	u := &activeFault{f, end}
	in.active = append(in.active, u)
	if f.For > 0 {
		w.queue.put(w.now+f.For, func() { in.end(u) })
	}
}

func (in *injector) end(u *activeFault) {
	i := slices.Index(in.active, u)
	if i < 0 {
		return // ended by heal
	}
	in.active = slices.Delete(in.active, i, i+1)
	in.world.tracef("FAULT ends: %s node %d", u.fault.Kind, u.fault.Node+1)
	u.end()
}

// heal ends all active faults, and prevents new ones.
func (in *injector) heal() {
	in.healed = true
	for len(in.active) > 0 {
		in.end(in.active[0])
	}
	for _, n := range in.world.nodes {
		if n.process == nil {
			n.start()
		} else {
			n.process.crashPoint = ""
		}
	}
	in.world.tracef("HEALED")
}

// node returns the target of a fault. It returns nil if the fault targets the leader of a range that has none.
func (in *injector) node(f *Fault) *node {
	if f.Node == Leader {
		return in.world.leader(in.world.ranges[f.Range%len(in.world.ranges)])
	}
	return in.world.nodes[f.Node%len(in.world.nodes)]
}

// restart starts a node unless it is running.
func restart(n *node) {
	if n.process != nil && n.process.stopping {
		n.kill() // the process is about to end anyway
	}
	if n.process == nil {
		n.start()
	}
}

func (n *node) pause() { n.pauses++ }

// resume continues a process, which then handles the events received while it was paused.
func (n *node) resume() {
	n.pauses--
	if n.pauses > 0 {
		return
	}
	deferred := n.deferredEvents
	n.deferredEvents = nil
	for _, f := range deferred {
		f()
	}
}

// others returns the indexes of all nodes except i.
func (in *injector) others(i int) (out []int) {
	for k := range in.world.nodes {
		if k != i {
			out = append(out, k)
		}
	}
	return out
}
