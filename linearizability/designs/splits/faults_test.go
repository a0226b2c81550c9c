package splits

// mayCrash sometimes restarts a node in the middle of a cut, and reports whether it did.
func (w *world) mayCrash(n int) bool {
	crashes := !w.calm && w.pick(6) == 0
	if crashes {
		w.restart(n)
		w.nodes[n].down = w.pick(3) == 0
	}
	return crashes
}

func (w *world) pause() {
	if n := w.pick(nodes); w.up().len() == nodes || w.pick(4) == 0 {
		w.nodes[n].down = true
		if w.trace {
			w.say("n%d: pauses", n)
		}
	}
}

func (w *world) resume() {
	if n := w.pick(nodes); w.nodes[n].down {
		w.nodes[n].down = false
		if w.trace {
			w.say("n%d: resumes", n)
		}
	}
}

// restart restarts a node or its database. Either ends the roles of all its copies.
func (w *world) restart(n int) {
	nd := &w.nodes[n]
	nd.file = [slots + 1]loan{}
	for s := range nd.copies {
		nd.copies[s].epoch, nd.copies[s].open, nd.claims[s].uncuttable = 0, false, false
	}
	for i := range nd.cuts {
		nd.cuts[i].abandoned = true
	}
	for _, r := range w.ranges[1:] {
		if r.leader == n {
			r.leader = noNode
		}
	}
	if w.trace {
		w.say("n%d: restarts", n)
	}
}

func (w *world) loseDisk() {
	if !w.mayLose || w.lostDisk {
		return
	}
	n := w.pick(nodes)
	w.restart(n)
	w.changed = true
	w.nodes[n].copies, w.nodes[n].accepted, w.lostDisk = [maxShards]shardCopy{}, [maxShards]int{}, true
	for m := range nodes {
		for s := range maxShards {
			w.nodes[m].copies[s].match[n] = position{} // its streams break
		}
	}
	w.count.disks++
	if w.trace {
		w.say("n%d: loses its disk", n)
	}
}

func (w *world) loseCommand() {
	if r := w.anyRange(); len(r.pending) > 0 {
		r.pending = r.pending[1:]
	}
}
