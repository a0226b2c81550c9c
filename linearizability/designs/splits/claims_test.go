package splits

import "slices"

// A node cuts or drops the copies for which it has no replica, as meta/shards/reshard does. It may crash between
// claiming the results of a cut, the storage's Cut, and releasing the sources.

// cutCall is a call of Cut on its way to the storage.
type cutCall struct {
	*origin
	abandoned bool // the node has restarted since
}

// overlapping returns the other shards whose claims on a node overlap a span.
func (w *world) overlapping(n, shard int, span set) (others []int) {
	for s := 1; s <= w.shards; s++ {
		if s != shard && w.nodes[n].claims[s].span&span != 0 {
			others = append(others, s)
		}
	}
	return others
}

// claim claims a shard before a call of the storage. It returns false while another claim overlaps the shard.
func (w *world) claim(n int, d *descriptor) bool {
	if len(w.overlapping(n, d.shard, d.span)) > 0 && !w.wrong(followBeforeCut) {
		return false
	}
	if c := &w.nodes[n].claims[d.shard]; c.span == 0 {
		*c = claim{span: d.span, gen: d.gen}
	}
	return true
}

// anyOutdated returns a shard that a node has claimed, but of which it has no replica, or 0.
func (w *world) anyOutdated(n int) (shard int) {
	seen := 0
	for s := 1; s <= w.shards && !w.nodes[n].down; s++ {
		if span := w.nodes[n].claims[s].span; span != 0 {
			if d := w.local(n, span.first()); d == nil || d.shard != s {
				seen++
				if w.pick(seen) == 0 {
					shard = s
				}
			}
		}
	}
	return shard
}

// successors is what a node knows about the span of an outdated copy.
type successors struct {
	newest   [keys]*descriptor
	origin   *origin // the cut that has ended the copy's shard
	replaced bool    // a later shard owns some of the keys
}

// findSuccessors reads the local replicas, and sometimes the index too.
func (w *world) findSuccessors(n, shard int) (s successors) {
	c, readsIndex := w.nodes[n].claims[shard], w.pick(2) == 0
	for k := range keys {
		known := [2]*descriptor{w.local(n, k)}
		if readsIndex {
			known[1] = w.lookup(k)
		}
		for _, d := range known {
			if d == nil || !c.span.has(k) {
				continue
			}
			if s.newest[k] == nil || d.gen > s.newest[k].gen {
				s.newest[k] = d
			}
			if d.origin.ends(shard) {
				s.origin = d.origin
			}
			s.replaced = s.replaced || d.shard != shard && d.gen > c.gen
		}
	}
	return s
}

// ends reports whether a shard is a source of the cut.
func (o *origin) ends(shard int) bool {
	return o != nil && slices.ContainsFunc(o.from, func(p part) bool { return p.shard == shard })
}

// resolve takes the next step for an outdated copy.
func (w *world) resolve() {
	n := w.pick(nodes)
	nd, shard := &w.nodes[n], w.anyOutdated(n)
	if shard == 0 || slices.ContainsFunc(nd.cuts, func(c cutCall) bool { return !c.abandoned && c.ends(shard) }) {
		return
	}
	c := &nd.claims[shard]
	results := w.overlapping(n, shard, c.span)
	if slices.ContainsFunc(results, func(s int) bool { return nd.claims[s].gen < c.gen }) { // c is itself a result
		if !w.wrong(resultBeforeSource) {
			return
		}
		results = nil
	}
	s := w.findSuccessors(n, shard)
	s.origin = w.salvageCut(n, shard, &s)
	cutBegan, fits := len(results) > 0, s.origin != nil && w.canCut(n, s.origin)
	needed := w.needed(n, shard, &s, fits || cutBegan)
	givesUp := cutBegan && (w.refuses | w.broken).has(n)
	c.uncuttable = false
	switch {
	case w.kind == owner, w.wrong(dropAtOnce) && w.local(n, c.span.first()) == nil:
		w.drop(n, shard)
	case !nd.copies[shard].exists && (cutBegan || s.replaced) && !w.wrong(undoesFinishedCut):
		w.drop(n, shard) // only the claim is left
	case fits && (needed || !givesUp):
		w.beginCut(n, s.origin)
	case needed:
		c.uncuttable = s.origin != nil && !cutBegan
	case !s.replaced || !w.wrong(neverDrops):
		for _, result := range results {
			nd.copies[result], nd.claims[result].mayHaveAcked = shardCopy{}, false
		}
		w.deliverCut(n) // a late call may arrive between two calls of Drop
		w.drop(n, shard)
	}
}

// needed reports whether a key of an outdated copy may still be needed. counted is set if the leader may have counted
// the copy among those that hold the new shards.
func (w *world) needed(n, shard int, s *successors, counted bool) bool {
	c, needed := w.nodes[n].claims[shard], false
	for k, d := range s.newest {
		switch {
		case !c.span.has(k):
		case d == nil, d.gen < c.gen && !w.wrong(oldLookup):
			return true
		case w.nodes[n].copies[shard].exists && !w.confirmed(n, shard, d) && !w.wrong(dropsUnconfirmed):
			return true
		case d.shard == shard:
			needed = needed || d.members().has(n)
		case d.justRecovered():
			return true
		case d.settled || !d.origin.ends(shard):
		case counted && !w.wrong(dropsUnsettled), w.wrong(laggingAwaitsSettled):
			return true
		case d.epoch <= d.floor: // only a leader proves that another node has cut its copy
			return true
		}
	}
	return needed
}

// confirmed reports whether another member of d is up, and has a whole copy that is not behind an outdated one.
func (w *world) confirmed(n, outdated int, d *descriptor) bool {
	for m := range nodes {
		c := &w.nodes[m].copies[d.shard]
		if m != n && (d.members() & w.up()).has(m) && c.whole && !c.at.below(w.nodes[n].copies[outdated].at) {
			return true
		}
	}
	return false
}

// canCut reports whether a node has all sources of a cut at their closing positions.
func (w *world) canCut(n int, o *origin) bool {
	return !slices.ContainsFunc(o.from, func(p part) bool {
		c := &w.nodes[n].copies[p.shard]
		return !c.whole || c.at != p.at && !w.wrong(cutAnywhere)
	})
}

// beginCut claims the results and calls Cut, once the replicas of all sources have ended.
func (w *world) beginCut(n int, o *origin) {
	for _, p := range o.from {
		if d := w.local(n, p.span.first()); d != nil && d.shard == p.shard {
			return
		}
	}
	if !w.wrong(claimsAfterCut) {
		w.claimResults(n, o)
	}
	w.nodes[n].cuts = append(w.nodes[n].cuts, cutCall{origin: o})
	if w.trace {
		w.say("n%d: claims %v", n, o.to)
	}
	w.mayCrash(n)
}

func (w *world) claimResults(n int, o *origin) {
	for _, p := range o.to {
		w.nodes[n].claims[p.shard] = claim{span: p.span, gen: o.gen, mayHaveAcked: true}
	}
}

// deliverCut lets the storage execute one call of Cut. An abandoned call may also be lost.
func (w *world) deliverCut(n int) {
	nd := &w.nodes[n]
	if nd.down || len(nd.cuts) == 0 {
		return
	}
	i := w.pick(len(nd.cuts))
	call := nd.cuts[i]
	nd.cuts = slices.Delete(nd.cuts, i, i+1)
	if call.abandoned && w.pick(2) == 0 || (w.refuses | w.broken).has(n) {
		return
	}
	if !w.canCut(n, call.origin) && !w.wrong(lateCutUnchecked) {
		return
	}
	w.cut(n, call.origin)
	if call.abandoned {
		w.count.lateCuts++
	} else if !w.mayCrash(n) {
		if w.wrong(claimsAfterCut) {
			w.claimResults(n, call.origin)
		}
		for _, p := range call.from {
			nd.claims[p.shard] = claim{}
		}
	}
}

// cut is Splitter.Cut.
func (w *world) cut(n int, o *origin) {
	nd, data := &w.nodes[n], writes(0)
	w.changed = true
	for _, p := range o.from {
		data |= nd.copies[p.shard].data
		nd.copies[p.shard], nd.accepted[p.shard] = shardCopy{}, 0
	}
	for _, p := range o.to {
		if c := &nd.copies[p.shard]; !c.exists {
			*c = shardCopy{exists: true, whole: true, span: p.span, at: p.at, data: data & writesOf(p.span)}
		}
	}
	w.count.cuts++
	if w.trace {
		w.say("n%d: Cut %v into %v", n, o.from, o.to)
	}
}

// drop deletes a copy, and releases its claim.
func (w *world) drop(n, shard int) {
	nd := &w.nodes[n]
	for k := range keys {
		d, tail := w.local(n, k), nd.copies[shard].data&writesOf(one(k))&w.lost&^w.aside
		if tail != 0 && d != nil && d.origin != nil && d.origin.from[0].shard == shard && w.stays(n, d) {
			fail("set aside: n%d deletes lost writes of shard %d", n, shard)
		}
	}
	nd.copies[shard], nd.claims[shard], nd.accepted[shard], w.changed = shardCopy{}, claim{}, 0, true
	w.count.drops++
	if w.trace {
		w.say("n%d: Drop shard %d", n, shard)
	}
}

// stays reports whether a node has been a voter of a range throughout. A move deletes a copy with its tail, with or
// without splits.
func (w *world) stays(n int, d *descriptor) bool {
	return !slices.ContainsFunc(w.ranges[d.rangeID].log, func(o descriptor) bool { return !o.voters.has(n) })
}
