package splits

import "slices"

// A range is its list of committed descriptors. Nodes apply them late, or skip them by a snapshot.

// install lets a replica reach a length of its log. Replicas on a node never overlap.
func (w *world) install(n int, r *raft, length int) bool {
	d, nd := &r.log[length-1], &w.nodes[n]
	var subsumed []int
	for id := 1; id < len(w.ranges); id++ {
		if o := w.view(n, id); o != nil && id != d.rangeID && o.span&d.span != 0 {
			if !w.ranges[id].merged || o.gen > d.gen {
				return false
			}
			subsumed = append(subsumed, id)
		}
	}
	for _, id := range subsumed {
		nd.applied[id] = 0
	}
	if d.right != nil && nd.applied[d.rangeID] == length-1 {
		nd.applied[d.right.rangeID] = 1
	}
	nd.applied[d.rangeID], nd.term[d.rangeID] = length, r.term
	return true
}

// learn lets a replica apply the next entry or a snapshot, or removes a replica that its range no longer has.
func (w *world) learn(snapshot bool) {
	n, r := w.pick(nodes), w.ranges[1+w.pick(len(w.ranges)-1)]
	d, nd := r.last(), &w.nodes[n]
	at := nd.applied[d.rangeID]
	switch {
	case nd.down || at == len(r.log) && !r.merged && d.members().has(n):
		return
	case r.merged || !d.members().has(n):
		if at == 0 {
			return
		}
		nd.applied[d.rangeID] = 0
	case snapshot || at == 0:
		w.install(n, r, len(r.log))
	default:
		w.install(n, r, at+1)
	}
	if w.trace && at != nd.applied[d.rangeID] {
		w.say("n%d: r%d is at entry %d of %d", n, d.rangeID, nd.applied[d.rangeID], len(r.log))
	}
}

func (w *world) publish() {
	if r := w.anyRange(); w.led(r) {
		r.published = len(r.log)
	}
}

func (w *world) led(r *raft) bool { return r.leader != noNode && !w.nodes[r.leader].down }

// elect elects a leader, and ends the lease of its predecessor. A needless election replaces a working leader.
func (w *world) elect(needless bool) {
	r, n := w.anyRange(), w.pick(nodes)
	d := r.last()
	if r.resigns && r.next != noNode && !w.nodes[r.next].down && d.voters.has(r.next) {
		n = r.next
	}
	if !needless && w.led(r) && !r.resigns || !(d.voters & w.up()).has(n) || !w.quorum(d) ||
		!w.install(n, r, len(r.log)) {
		return
	}
	r.term++
	r.leader, r.resigns, r.leadership = n, false, leadership{}
	for m := range nodes {
		nd := &w.nodes[m]
		if !nd.down && d.voters.has(m) {
			nd.term[d.rangeID] = r.term
		}
		for s := range nd.file {
			if nd.file[s].rangeID == d.rangeID {
				nd.file[s] = loan{}
			}
		}
	}
	w.count.elections++
	if w.trace {
		w.say("n%d: leads r%d in term %d", n, d.rangeID, r.term)
	}
}

// commit appends a descriptor, and the leader applies it.
func (w *world) commit(r *raft, d descriptor) {
	d.gen++
	r.log = append(r.log, d)
	if !w.install(r.leader, r, len(r.log)) {
		r.leader = noNode
	}
	if w.trace {
		w.say("r%d: gen %d, shard %d, keys %05b, voters %04b, epoch %d at n%d, closed %t at %v, "+
			"settled %t, frozen for r%d",
			d.rangeID, d.gen, d.shard, d.span, d.voters, d.epoch, d.leader, d.closed, d.at, d.settled, d.frozenFor)
	}
}

// successor returns a copy of the descriptor, if the range can commit.
func (w *world) successor(r *raft) (descriptor, bool) {
	d := *r.last()
	d.right = nil
	return d, w.led(r) && w.quorum(&d)
}

// apply is meta/apply.
func (w *world) apply() {
	r := w.anyRange()
	if len(r.pending) == 0 {
		return
	}
	d, ok := w.successor(r)
	if !ok {
		return
	}
	i := w.pick(len(r.pending))
	c := r.pending[i]
	r.pending = slices.Delete(r.pending, i, i+1)
	validSplit := c.verb == split && c.leftSpan&^d.span == 0 && c.leftSpan != d.span && d.frozenFor == 0
	if c.gen != d.gen && !(w.wrong(noGeneration) && validSplit) {
		return
	}
	source := part{d.shard, d.span, c.at}
	switch c.verb {
	case open:
		if c.epoch <= d.epoch {
			return
		}
		d.epoch, d.leader, d.closed, d.acceptLoss = c.epoch, c.node, false, false
		d.settled = d.settled || w.wrong(settledAtOpen)
		if w.kind == async && !c.planned { // a failover loses writes, and a later one may find them again
			all := w.acked | w.lost
			w.lost = (w.lost | all&writesOf(d.span)) &^ c.data
			w.acked = all &^ w.lost
		}
	case settle:
		d.settled = true
	case freeze:
		d.closed, d.at, d.frozenFor, d.intoGen = true, c.at, c.other, c.otherGen
	case split:
		if len(w.ranges) == maxRanges || w.shards+2 >= maxShards {
			return
		}
		left, right := part{w.shards + 1, c.leftSpan, c.at}, part{w.shards + 2, d.span &^ c.leftSpan, c.at}
		w.shards += 2
		d.origin = &origin{[]part{source}, []part{left, right}, d.gen + 1}
		o := d
		d.begin(left, d.epoch)
		o.begin(right, o.epoch)
		if w.wrong(splitNoFloor) {
			o.begin(right, 0)
		}
		o.rangeID, o.gen, d.right = len(w.ranges), d.gen+1, &o
		w.ranges = append(w.ranges, &raft{log: []descriptor{o}, leader: noNode, resigns: true, next: r.leader})
		w.count.splits++
	case merge:
		o := w.ranges[c.other].last()
		if o.frozenFor != d.rangeID || o.intoGen != d.gen || w.shards+1 >= maxShards {
			return
		}
		w.shards++
		start := position{max(c.at.epoch, o.at.epoch), max(c.at.offset, o.at.offset)}
		whole, floor := part{w.shards, d.span | o.span, start}, max(d.epoch, o.epoch)
		if w.wrong(mergeNoFloor) {
			floor = d.epoch
		}
		d.gen, d.inSync = max(d.gen, o.gen), d.inSync&o.inSync
		d.origin = &origin{[]part{source, {o.shard, o.span, o.at}}, []part{whole}, d.gen + 1}
		d.begin(whole, floor)
		w.ranges[c.other].merged = true
		w.count.merges++
	}
	w.commit(r, d)
}

// begin makes a new shard, which looks like one in a planned hand-over.
func (d *descriptor) begin(p part, floor int) {
	d.shard, d.span, d.floor, d.epoch, d.closed, d.at, d.settled = p.shard, p.span, floor, floor, true, p.at, false
}

// abandon is meta/change: the left range raises its generation, and then the right one unfreezes.
func (w *world) abandon() {
	r := w.anyRange()
	d, ok := w.successor(r)
	if d.frozenFor == 0 {
		return
	}
	if left := w.ranges[d.frozenFor]; !left.merged && left.last().gen == d.intoGen {
		if l, ok := w.successor(left); ok {
			w.commit(left, l)
		}
	} else if ok {
		d.frozenFor = 0
		w.commit(r, d)
	}
}
