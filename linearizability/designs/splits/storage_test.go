package splits

// The database replicates the writes of a client. A follower takes its leader's log in one step.

func (w *world) hasData(n int) bool { return w.kind != owner && (w.kind != witness || n < 2) }

func (w *world) follow() {
	n := w.pick(nodes)
	nd, d := &w.nodes[n], w.local(n, w.pick(keys))
	if nd.down || !w.hasData(n) || d == nil || d.closed || d.epoch == 0 || d.leader == n || !d.members().has(n) ||
		d.epoch < d.floor+nd.term[d.rangeID] {
		return
	}
	c := &nd.copies[d.shard]
	if c.epoch == d.epoch || !w.claim(n, d) || !w.accept(n, d.shard, d.epoch) {
		return
	}
	if !c.exists {
		for s := range nd.copies { // the copies of a node may share one sorted store
			nd.copies[s].data &^= writesOf(d.span)
		}
		w.changed = true
		lost := nd.claims[d.shard].mayHaveAcked
		*c = shardCopy{exists: true, span: d.span, lost: lost, whole: !lost}
	}
	c.epoch, c.source, nd.claims[d.shard].mayHaveAcked = d.epoch, d.leader, true
	if w.trace {
		w.say("n%d: Follow shard %d at epoch %d", n, d.shard, d.epoch)
	}
}

func (w *world) replicate() {
	n, shard, c := w.anyCopy()
	if c == nil || c.epoch == 0 || c.source == n || w.nodes[c.source].down {
		return
	}
	l := &w.nodes[c.source].copies[shard]
	if l.epoch != c.epoch || l.source != c.source || l.match[n] == l.at {
		return
	}
	if c.at == (position{}) && (shard > w.created || c.lost) {
		// A snapshot begins, because a log that began with a cut cannot be replayed.
		c.at, c.whole, c.copying = l.at, false, true
		return
	}
	w.aside, w.changed = w.aside|c.data&^l.data, true
	c.at, c.data, c.whole, c.lost, c.copying = l.at, l.data, true, false, false
	if w.trace {
		w.say("n%d: shard %d is at %v", n, shard, c.at)
	}
	if w.pick(8) != 0 { // otherwise the acknowledgement is lost
		l.match[n], l.holds[n] = c.at, c.data
		w.acknowledge(c.source, l)
	}
}

// acknowledge opens a leader after its barrier, and acknowledges what enough copies hold.
func (w *world) acknowledge(n int, l *shardCopy) {
	l.holds[n], l.match[n], w.changed = l.data, l.at, true
	need := l.voters.majority()
	if w.kind == witness {
		need = l.voters.len()
	}
	for m := range nodes {
		var have set
		for o := range nodes {
			if l.match[o].epoch == l.epoch && !l.match[o].below(l.match[m]) {
				have |= one(o)
			}
		}
		if l.match[m].epoch != l.epoch || (have&l.voters).len() < need {
			continue
		}
		if w.kind != async {
			w.acked |= l.holds[m]
		}
		for _, r := range w.ranges[1:] { // Lead returns
			waits := r.leader == n && r.called && !r.serves && r.epoch == l.epoch
			l.open = l.open || waits && &w.nodes[n].copies[r.shard] == l
		}
	}
}

func (w *world) serves(n int, c *shardCopy) bool {
	return c.open && c.slot != 0 && w.nodes[n].file[c.slot].epoch == c.epoch
}

// write sends a request by the client's map. A refusal, or the index, may have a better route.
func (w *world) write() {
	k := w.pick(keys)
	to := &w.routes[k]
	c := &w.nodes[to.node].copies[to.shard]
	if w.nodes[to.node].down || !w.serves(to.node, c) {
		d := w.lookup(k)
		if !w.nodes[to.node].down && w.pick(2) == 0 {
			d = w.local(to.node, k)
		}
		if d != nil && d.epoch > to.epoch && (d.shard == to.shard || !w.wrong(healSameShard)) {
			*to = route{d.shard, d.epoch, d.leader}
		}
		return
	}
	if w.calm && w.served.has(k) {
		return
	}
	w.served |= one(k)
	if w.kind == owner || w.written[k] == 64/keys {
		return
	}
	bit := writes(1) << (w.written[k]*keys + k)
	w.written[k]++
	c.at.offset++
	c.data |= bit
	if w.kind == async {
		w.acked |= bit
	}
	w.acknowledge(to.node, c)
	if w.trace {
		w.say("n%d: writes key %d to shard %d at %v", to.node, k, to.shard, c.at)
	}
}
