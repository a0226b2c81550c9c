package splits

import "slices"

// A disaster ends a run with more faults than the group tolerates, and an operator then accepts the loss of writes.
// Cairn must still not delete what the survivors have.

type disaster string

const (
	twoDisks disaster = "two disks" // the databases lose their data; the operator runs "cairn shard recover"
	twoNodes disaster = "two nodes" // the nodes never return; the operator runs "cairn recover"
)

// recoveryStep is what a recovery adds to the generation and the epochs of a range.
const recoveryStep = 1 << 20

func (d *descriptor) justRecovered() bool { return d.epoch < recoveryStep && d.floor >= recoveryStep }

// providedBy reports whether a copy of a shard is a copy of d, or becomes one by a split.
func (d *descriptor) providedBy(shard int) bool {
	return shard == d.shard || d.origin.ends(shard) && len(d.origin.from) == 1
}

// strike lets a disaster happen, and reports whether the group must serve again.
func (w *world) strike(what disaster) bool {
	var victims set
	for victims.len() < 2 {
		victims |= one(w.pick(nodes))
	}
	for n := range nodes {
		w.restart(n)
		if victims.has(n) {
			w.nodes[n].copies, w.nodes[n].accepted = [maxShards]shardCopy{}, [maxShards]int{}
		}
	}
	for _, r := range w.ranges[1:] {
		r.pending = nil
	}
	if w.trace {
		w.say("disaster: %s, %04b", what, victims)
	}
	if what == twoDisks {
		w.endFaults(0)
	} else {
		w.endFaults(victims)
		if !w.recoverRanges() {
			return false
		}
	}
	w.disaster = what
	w.count.recoveries++
	return w.takeStock()
}

// takeStock records the acknowledged writes that must survive: those of which a voter has a usable copy. It reports
// whether each shard has such a voter.
func (w *world) takeStock() (complete bool) {
	complete = true
	for _, r := range w.ranges[1:] {
		d, usable := r.last(), r.merged
		for n := range nodes {
			for s := 1; s <= w.shards && !r.merged && d.voters.has(n); s++ {
				c := &w.nodes[n].copies[s]
				if c.whole && (d.providedBy(s) || d.origin.ends(s) && w.canCut(n, d.origin)) {
					w.salvage, usable = w.salvage|c.data&w.acked&writesOf(d.span), true
				}
			}
		}
		complete = complete && usable
	}
	w.acked, w.lostDisk = 0, true
	return complete
}

// acceptLoss is "cairn shard recover".
func (w *world) acceptLoss() {
	r := w.anyRange()
	if d, ok := w.successor(r); ok && w.disaster == twoDisks && !d.acceptLoss && d.epoch < d.floor+r.term {
		d.acceptLoss, r.leadership = true, leadership{}
		w.commit(r, d)
	}
}

// recoverRanges is "cairn recover", as meta/recovery plans it. It returns false if the plan is refused.
func (w *world) recoverRanges() bool {
	known := w.survey()
	var live []*descriptor
	var covered set
	for id, r := range w.ranges[1:] {
		d := known[id+1]
		newer := func(o *descriptor) bool { return o != nil && o.span&d.span != 0 && o.gen > d.gen }
		switch {
		case d == nil || slices.ContainsFunc(known, newer) && !w.wrong(revivesSource):
			r.merged = true // its replicas are removed
		case w.quorum(d) && (d != r.last() || r.merged):
			return false // the survivors have not applied their logs, which this model does not have
		default:
			live, covered = append(live, d), covered|d.span
		}
	}
	hosts := make([]int, len(live))
	for i, d := range live {
		hosts[i] = w.chooseHost(d)
	}
	for i, old := range live {
		if w.quorum(old) {
			continue
		}
		if hosts[i] == noNode {
			return false
		}
		r, d := w.ranges[old.rangeID], *old
		d.voters, d.learner, d.right, d.frozenFor = one(hosts[i]), 0, nil, 0
		d.gen, d.floor = d.gen+recoveryStep, d.floor+recoveryStep
		d.settled = d.settled || !w.wrong(recoveredUnsettled)
		r.log, r.merged = append(r.log, d), false
		w.nodes[hosts[i]].applied[d.rangeID] = len(r.log)
		if w.trace {
			w.say("r%d: shard %d, keys %05b, is recovered on n%d", d.rangeID, d.shard, d.span, hosts[i])
		}
	}
	return covered == 1<<keys-1
}

// survey returns the newest descriptor of each range that the survivors or the index know.
func (w *world) survey() []*descriptor {
	known := make([]*descriptor, len(w.ranges))
	add := func(d *descriptor) {
		if d != nil && (known[d.rangeID] == nil || d.gen > known[d.rangeID].gen) {
			known[d.rangeID] = d
		}
	}
	for k := range keys {
		add(w.lookup(k))
		for n := range nodes {
			if !w.nodes[n].down {
				add(w.local(n, k))
			}
		}
	}
	for _, r := range w.ranges[1:] {
		if !r.merged && w.quorum(r.last()) {
			add(r.last())
		}
	}
	for _, r := range w.ranges[1:] { // the origin of one half of a split describes the other half
		for i := range r.log {
			left := &r.log[i]
			sameOrigin := func(d *descriptor) bool { return d != nil && d.origin == left.origin }
			if left.right != nil && !w.wrong(revivesSource) && slices.ContainsFunc(known, sameOrigin) {
				add(left)
				add(left.right)
			}
		}
	}
	return known
}

// chooseHost returns the survivor with the best copy for a shard, or noNode.
func (w *world) chooseHost(d *descriptor) int {
	host, best := noNode, position{}
	for n := range nodes {
		v := w.local(n, d.span.first())
		for s := 1; s <= w.shards && !w.nodes[n].down && v != nil && d.providedBy(v.shard); s++ {
			if c := &w.nodes[n].copies[s]; c.whole && (s == v.shard || d.origin.ends(s)) && !c.at.below(best) {
				host, best = n, c.at
			}
		}
	}
	return host
}

// salvageCut returns the origin with the position of a lagging source, if a result lets that copy lead.
func (w *world) salvageCut(n, shard int, s *successors) *origin {
	c, o := &w.nodes[n].copies[shard], s.origin
	acceptsLoss := func(d *descriptor) bool {
		return d != nil && d.origin == o && d.voters.has(n) && (d.acceptLoss || d.justRecovered())
	}
	if o == nil || len(o.from) > 1 || !c.whole || !c.at.below(o.from[0].at) ||
		!slices.ContainsFunc(s.newest[:], acceptsLoss) || w.wrong(laggingNeverCut) {
		return o
	}
	own := &origin{slices.Clone(o.from), slices.Clone(o.to), o.gen}
	own.from[0].at, own.to[0].at, own.to[1].at = c.at, c.at, c.at
	return own
}

// allAnswered reports whether each voter that is up has answered a Fence.
func (w *world) allAnswered(r *raft, d *descriptor) bool { return d.voters&w.up()&^r.answered == 0 }
