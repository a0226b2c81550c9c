package splits

import "slices"

var steps = []struct {
	weight int
	calm   bool // it also happens after the faults have ended
	do     func(*world)
}{
	{120, true, (*world).lead},
	{30, true, (*world).apply},
	{40, true, (*world).follow},
	{50, true, (*world).replicate},
	{20, true, (*world).resolve},
	{15, true, (*world).lend},
	{12, true, (*world).write},
	{6, true, (*world).publish},
	{6, true, (*world).move},
	{2, true, (*world).shrink},
	{60, true, func(w *world) { w.deliverCut(w.pick(nodes)) }},
	{1, true, (*world).acceptLoss},
	{1, true, (*world).abandon},
	{1, true, (*world).timeOut},
	{40, true, func(w *world) { w.learn(false) }},
	{10, true, func(w *world) { w.learn(true) }},
	{15, true, func(w *world) { w.elect(false) }},
	{5, false, func(w *world) { w.plan(split) }},
	{10, false, func(w *world) { w.plan(freeze) }},
	{30, true, func(w *world) { w.plan(merge) }},
	{-2, false, (*world).pause},
	{3, false, (*world).resume},
	{-1, false, (*world).loseCommand},
	{-1, false, func(w *world) { w.elect(true) }},
	{-1, false, func(w *world) { w.restart(w.pick(nodes)) }},
}

// lots returns the indexes of steps, each as often as its weight. Each phase of a run prefers other steps. Faults have
// negative weights, and are rarer.
func (w *world) lots() (lots []uint8) {
	for i, s := range steps {
		n := s.weight << w.pick(5)
		switch {
		case s.weight < 0:
			n = -s.weight * w.pick(4)
		case w.calm:
			n = s.weight
		case w.pick(12) == 0: // it stalls
			n = 1
		}
		if s.calm || !w.calm {
			for range n {
				lots = append(lots, uint8(i))
			}
		}
	}
	return lots
}

// run plays one random run, and returns its violation, or "".
func run(s scenario, m mistake, seed uint64, count *counts) (found violation) {
	defer func() {
		switch r := recover().(type) {
		case nil:
		case violation:
			found = r
		default:
			panic(r)
		}
	}()
	count.runs++
	w := &world{kind: s.kind, mistake: m, random: seed, trace: *printSteps, count: count, ranges: []*raft{nil}}
	w.createGroup()
	dead, mustProgress := set(0), false
	if s.disaster == "" {
		dead, mustProgress = w.chooseFaults()
	}
	for range 2 + w.pick(6) {
		w.playPhase()
	}
	if mustProgress {
		w.endFaults(dead)
	}
	if mustProgress || s.disaster != "" && w.strike(s.disaster) {
		w.awaitProgress()
	}
	return ""
}

func (w *world) createGroup() {
	for _, span := range [][]set{{0b11111}, {0b00011, 0b11100}}[w.pick(2)] {
		w.shards++
		d := descriptor{rangeID: w.shards, shard: w.shards, gen: 1, span: span, settled: true}
		d.voters, d.inSync = 0b0111, 0b011
		w.ranges, w.created = append(w.ranges, &raft{log: []descriptor{d}, leader: noNode, published: 1}), w.shards
	}
	for k := range keys {
		w.routes[k].shard = w.lookup(k).shard
	}
	w.moves = w.pick(2) == 0
}

// chooseFaults chooses the lasting faults of a run, and returns the nodes that die at its end. Progress is promised
// under one lasting fault.
func (w *world) chooseFaults() (dead set, mustProgress bool) {
	switch f := w.pick(9); {
	case f == 0:
		w.refuses = set(w.pick(1 << nodes))
	case f <= 2:
		w.broken = one(w.pick(nodes))
	case f <= 4:
		w.mayLose = true
		return 0, w.kind != witness // the disk may be the only one in sync
	case f == 5:
		w.broken, w.mayLose = set(w.pick(1<<nodes)), true
		return 0, false
	default:
		dead = one(w.pick(nodes))
	}
	return dead, true
}

func (w *world) playPhase() {
	lots := w.lots()
	for left := 200 + w.pick(4000); left > 0; left-- {
		shards := w.shards
		steps[lots[w.pick(len(lots))]].do(w)
		w.check()
		if w.shards != shards && w.pick(2) == 0 { // the phase ends in the middle of a split or merge
			left = 1 + w.pick(1<<w.pick(10))
		}
	}
	if w.pick(2) == 0 {
		w.loseDisk()
	}
	if w.pick(2) == 0 {
		w.pause()
	}
}

func (w *world) endFaults(dead set) {
	for n := range nodes {
		w.nodes[n].down = dead.has(n)
	}
	w.count.dead += dead.len()
	w.calm, w.served = true, 0
	if w.trace {
		w.say("the faults end; nodes %04b are up, and Cut fails on %04b", w.up(), w.broken)
	}
}

func (w *world) awaitProgress() {
	lots := w.lots()
	for range 1000 {
		for range 100 {
			steps[lots[w.pick(len(lots))]].do(w)
			w.check()
		}
		if w.missing() == "" || w.awaitsOnlyCopyInSync() {
			return
		}
	}
	fail("progress: %s", w.missing())
}

// awaitsOnlyCopyInSync reports whether a shard with a witness rightly waits for a node that is dead or cannot cut.
func (w *world) awaitsOnlyCopyInSync() bool {
	return w.kind == witness && slices.ContainsFunc(w.ranges[1:], func(r *raft) bool {
		d := r.last()
		return !r.merged && (d.inSync&w.up() == 0 || !d.settled && d.inSync&^w.broken == 0)
	})
}
