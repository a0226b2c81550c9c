package splits

// check checks the invariants that doc.go lists, except those that grant and drop check.
func (w *world) check() {
	if !w.changed {
		return
	}
	w.changed = false
	var served set
	var once, twice writes
	for n := range nodes {
		var disk writes
		for s := 1; s <= w.shards; s++ {
			c := &w.nodes[n].copies[s]
			disk |= c.data
			if !w.serves(n, c) {
				continue
			}
			if served&c.span != 0 {
				fail("one leader: keys %05b are served twice", served&c.span)
			}
			served |= c.span
			if w.acked&writesOf(c.span)&^c.data != 0 {
				fail("loss: n%d serves shard %d without an acknowledged write", n, s)
			}
		}
		once, twice = once|disk, twice|once&disk
	}
	if w.salvage&^once != 0 {
		fail("salvage: a write that has survived the disaster is deleted")
	}
	if w.lostDisk || w.kind != majority {
		twice = once
	}
	if w.acked&^twice != 0 && (w.kind == majority || !w.lostDisk) {
		fail("majority: an acknowledged write is on too few disks")
	}
}

// missing returns what progress still lacks, or "".
func (w *world) missing() string {
	if w.served != 1<<keys-1 {
		return "a key is not served"
	}
	var wanted [nodes][maxShards]bool
	for _, r := range w.ranges[1:] {
		for n := range nodes {
			d := r.last()
			if r.merged || w.nodes[n].down || !d.members().has(n) {
				continue
			}
			c := &w.nodes[n].copies[d.shard]
			wanted[n][d.shard] = true
			if w.hasData(n) && (!c.whole || c.at.epoch != d.epoch) {
				return "a copy is not rebuilt"
			}
		}
	}
	for n := range nodes {
		for s := 1; s <= w.shards; s++ {
			if nd := &w.nodes[n]; (nd.copies[s].exists || nd.claims[s].span != 0) && !wanted[n][s] && !nd.down {
				return "an outdated copy is left"
			}
		}
	}
	return ""
}
