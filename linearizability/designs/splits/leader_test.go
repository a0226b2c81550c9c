package splits

import "slices"

// The Raft leader of a range takes its shard over, and stops it for a split or a merge.

func (w *world) propose(r *raft, c command) {
	c.gen, c.epoch, c.node = r.last().gen, r.epoch, r.leader
	if !slices.Contains(r.pending, c) {
		r.pending = append(r.pending, c)
	}
}

func (r *raft) resign(to int) { r.resigns, r.next = true, to }

// lead is meta/shards/leadership.
func (w *world) lead() {
	r := w.anyRange()
	if !w.led(r) {
		return
	}
	d, n := r.last(), r.leader
	if e := d.floor + r.term; r.epoch != e || r.shard != d.shard {
		r.leadership = leadership{shard: d.shard, epoch: e}
	}
	c := &w.nodes[n].copies[d.shard]
	switch {
	case d.frozenFor != 0 && !(w.wrong(frozenOpens) && d.epoch < r.epoch) && d.closed:
	case r.resigns:
	case d.epoch < r.epoch:
		w.takeOver(r, d)
	case d.closed || !r.opened:
		r.resign(noNode)
	case r.proposed:
		if len(r.pending) == 0 { // refused or lost: the epoch is over anyway
			r.resign(noNode)
		}
	case !r.called:
		w.callLead(r, d, c)
	case !r.serves:
		if c.open {
			r.serves, w.nodes[n].claims[d.shard].mayHaveAcked = true, true
			w.grant(r, c)
		}
	case !d.settled:
		w.propose(r, command{verb: settle})
	case r.plan.verb != 0:
		w.stop(r, d, c)
	}
}

// accept makes a copy refuse lower epochs, and reports whether the epoch is current.
func (w *world) accept(n, shard, epoch int) bool {
	nd := &w.nodes[n]
	if c := &nd.copies[shard]; epoch > nd.accepted[shard] {
		nd.accepted[shard], c.epoch, c.open = epoch, 0, false
	}
	return epoch == nd.accepted[shard]
}

func (w *world) fence(r *raft, d *descriptor, n int) {
	nd, v := &w.nodes[n], w.view(n, d.rangeID)
	if nd.down || v == nil || v.shard != d.shard || !w.hasData(n) {
		return
	}
	if others := w.overlapping(n, d.shard, d.span); len(others) > 0 {
		mayBeCut := func(shard int) bool { return !nd.claims[shard].uncuttable }
		answers := !slices.ContainsFunc(others, mayBeCut) && !w.wrong(uncutIsSilent)
		if d.acceptLoss { // an empty copy could lead now, so even a lagging source is cut first
			usable := func(s int) bool {
				return nd.copies[s].whole && d.providedBy(s) || d.origin.ends(s) && w.canCut(n, d.origin)
			}
			answers = !nd.copies[d.shard].whole && !slices.ContainsFunc(others, usable) || w.wrong(uncutCountsAsLost)
		}
		if answers {
			r.answered, nd.term[d.rangeID] = r.answered|one(n), r.term // it holds nothing
		}
		return
	}
	if !w.claim(n, v) || !w.accept(n, d.shard, r.epoch) {
		return
	}
	nd.term[d.rangeID] = r.term
	switch c := &nd.copies[d.shard]; {
	case !c.exists && nd.claims[d.shard].mayHaveAcked, c.lost && !c.copying:
		if !v.acceptLoss {
			return
		}
	case c.exists && !c.whole && v.acceptLoss:
	case !c.exists:
		r.held[n] = held{whole: true}
	case c.whole || c.lost || w.wrong(partialReportsSource):
		r.held[n] = held{c.at, c.whole}
	}
	r.answered |= one(n)
	if w.trace {
		w.say("n%d: fenced shard %d at epoch %d, holds %v", n, d.shard, r.epoch, r.held[n])
	}
}

// takeOver fences one more copy. It then opens the epoch, or resigns for a better copy, if the answers suffice.
func (w *world) takeOver(r *raft, d *descriptor) {
	n := r.leader
	opens := func(planned bool) {
		r.opened = true
		w.propose(r, command{verb: open, planned: planned, data: w.nodes[n].copies[d.shard].data})
	}
	if w.kind == owner {
		opens(true)
		return
	}
	if m := w.pick(nodes); d.voters.has(m) && !r.answered.has(m) {
		w.fence(r, d, m)
	}
	if d.closed && r.answered.has(n) && r.held[n] == (held{d.at, true}) {
		opens(true)
		return
	}
	best := noNode
	for m := range nodes {
		h := r.held[m]
		switch {
		case !r.answered.has(m) || !h.whole || w.kind == witness && !d.inSync.has(m):
		case !d.settled && !d.acceptLoss && h.at.below(d.origin.to[0].at) && !w.wrong(noStart):
		case best == noNode || r.held[best].at.below(h.at) || m == n && h.at == r.held[best].at:
			best = m
		}
	}
	covered := 0
	for m := range nodes {
		if best != noNode && r.answered.has(m) && !r.held[best].at.below(r.held[m].at) {
			covered++
		}
	}
	switch {
	case best == noNode || covered < d.voters.majority() && w.kind != witness:
	case d.acceptLoss && !w.allAnswered(r, d):
	case best == n:
		opens(false)
	default:
		r.resign(best)
	}
}

func (w *world) callLead(r *raft, d *descriptor, c *shardCopy) {
	n := r.leader
	if !w.claim(n, d) || !w.accept(n, d.shard, r.epoch) {
		return
	}
	if !c.exists {
		*c = shardCopy{exists: true, whole: true, span: d.span}
	}
	c.at, c.epoch, c.source, c.open = position{r.epoch, c.at.offset + 1}, r.epoch, n, w.kind == owner
	c.voters, c.match, c.holds = d.voters, [nodes]position{}, [nodes]writes{}
	if w.kind == witness {
		c.voters = d.inSync
	}
	r.called = true
	w.acknowledge(n, c)
	if w.trace {
		w.say("n%d: Lead shard %d at %v", n, d.shard, c.at)
	}
}

// grant writes a loan into the lease file. A slot belongs to the claim of a copy.
func (w *world) grant(r *raft, c *shardCopy) {
	nd := &w.nodes[r.leader]
	if w.wrong(slotReused) {
		c.slot = 0
	}
	for s := 1; c.slot == 0; s++ {
		claimed := slices.ContainsFunc(nd.copies[:], func(o shardCopy) bool { return o.exists && o.slot == s })
		if s > slots {
			fail("progress: no free slot")
		} else if nd.file[s].epoch == 0 && (!claimed || w.wrong(slotReused)) {
			c.slot = s
		}
	}
	nd.file[c.slot], w.changed = loan{epoch: r.epoch, rangeID: r.last().rangeID}, true
	for k := range keys {
		if !c.span.has(k) {
			continue
		}
		if r.epoch < w.lastEpoch[k] || r.epoch == w.lastEpoch[k] && r.shard != w.lastLead[k] {
			fail("epoch: key %d goes from epoch %d to %d", k, w.lastEpoch[k], r.epoch)
		}
		w.lastEpoch[k], w.lastLead[k] = r.epoch, r.shard
	}
}

// lend lets an agent answer a recall.
func (w *world) lend() {
	nd := &w.nodes[w.pick(nodes)]
	for s := range nd.file {
		if nd.file[s].recalled && !nd.down {
			nd.file[s] = loan{}
		}
	}
}

// idle returns a range whose shard may begin a change, or nil.
func (w *world) idle() *raft {
	r := w.anyRange()
	if d := r.last(); !w.led(r) || r.shard != d.shard || !r.serves || r.resigns || r.plan.verb != 0 ||
		!d.settled || d.closed {
		return nil
	}
	return r
}

// plan starts a split, or one half of a merge, with PrepareCut.
func (w *world) plan(v verb) {
	r := w.idle()
	if r == nil || r.last().learner != 0 || r.last().frozenFor != 0 {
		return
	}
	d, p := r.last(), command{verb: v}
	r.prepared = d.voters & w.up()
	if w.wrong(noPrepare) {
		r.prepared = d.voters
	} else if r.prepared&w.refuses != 0 {
		return
	}
	if v == split {
		p.leftSpan = d.span & (one(w.pick(keys)) - 1)
		if p.leftSpan != 0 && p.leftSpan != d.span {
			r.plan = p
		}
		return
	}
	for _, other := range w.ranges[1:] {
		switch o := other.last(); {
		case other.merged || o.voters != d.voters || o.learner != 0:
		case v == freeze && o.span < d.span && o.span<<1&d.span != 0 && o.frozenFor == 0,
			v == merge && o.frozenFor == d.rangeID && o.intoGen == d.gen:
			p.other, p.otherGen = o.rangeID, o.gen
			r.plan = p
		}
	}
}

// stop recalls the right to serve, calls Yield for each voter, and proposes the plan.
func (w *world) stop(r *raft, d *descriptor, c *shardCopy) {
	entry := &w.nodes[r.leader].file[c.slot]
	if !r.stopping {
		r.stopping, entry.recalled = true, true
		c.open = c.open && (w.kind == owner || w.wrong(noYield))
		return
	}
	if entry.epoch != 0 && !w.wrong(noRecall) && !w.wrong(noYield) {
		return
	}
	p, holders := r.plan, one(r.leader)
	p.at = c.at
	for m := range nodes {
		if r.prepared.has(m) && c.match[m] == c.at {
			holders |= one(m)
		}
	}
	enough := holders.len() >= d.voters.majority()
	switch {
	case w.kind == owner, w.wrong(leaderAlone):
		enough = true
	case w.kind == witness && p.verb == split:
		enough = d.inSync&^holders == 0
	case w.kind == witness:
		enough = holders == 0b011 && d.inSync == 0b011
	case p.verb != split && !w.wrong(mergeByMajorities), w.kind == async && !w.wrong(asyncByMajority):
		enough = holders == d.voters
	}
	if enough {
		r.proposed = true
		w.propose(r, p)
	}
}

// timeOut gives a plan up. The leader continues at its epoch, unless it has proposed the plan.
func (w *world) timeOut() {
	r := w.anyRange()
	if d := r.last(); !w.led(r) || r.plan.verb == 0 || r.shard != d.shard || d.closed {
		return
	}
	if r.proposed && !w.wrong(resumes) {
		r.resign(noNode)
		return
	}
	if r.stopping {
		r.called, r.serves = false, false
	}
	r.plan, r.stopping, r.proposed = command{}, false, false
}

// shrink removes a copy that does not follow from the in-sync set. The leader may still be waiting for Lead.
func (w *world) shrink() {
	r := w.anyRange()
	d, ok := w.successor(r)
	if !ok || w.kind != witness || r.shard != d.shard || !r.called || r.proposed || d.closed || d.inSync.len() < 2 {
		return
	}
	standby, c := &w.nodes[1-r.leader], &w.nodes[r.leader].copies[d.shard]
	if !standby.down && standby.copies[d.shard].epoch == d.epoch || !d.settled && w.wrong(unsettledKeepsInSync) {
		return
	}
	d.inSync, c.voters = one(r.leader), one(r.leader)
	w.acknowledge(r.leader, c)
	w.commit(r, d)
}

// move adds a learner, removes it, or swaps it for a voter. In a group with a witness, it extends the in-sync set.
func (w *world) move() {
	r, n := w.idle(), w.pick(nodes)
	if r == nil || n == r.leader {
		return
	}
	d, ok := w.successor(r)
	c, caughtUp := &w.nodes[r.leader].copies[d.shard], one(r.leader)
	for m := range nodes {
		if c.match[m] == c.at || w.kind == owner {
			caughtUp |= one(m)
		}
	}
	switch nd := &w.nodes[n]; {
	case !ok || d.frozenFor != 0:
		return
	case w.kind == witness:
		if d.inSync.has(n) || !caughtUp.has(n) {
			return
		}
		d.inSync |= one(n)
		c.voters = d.inSync
	case !d.members().has(n):
		if w.calm || !w.moves || nd.applied[d.rangeID] != 0 || nd.claims[d.shard].span != 0 {
			return
		}
		d.learner, c.match[n], c.holds[n] = one(n), position{}, 0
	case d.learner == one(n) && (w.calm || w.pick(4) == 0):
		d.learner = 0
	case d.voters.has(n) && d.learner&caughtUp != 0:
		d.voters, d.learner = d.voters&^one(n)|d.learner, 0
		c.voters = d.voters
		w.count.moves++
	default:
		return
	}
	w.commit(r, d)
}
