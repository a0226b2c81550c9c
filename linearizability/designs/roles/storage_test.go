package roles

// The storage

// call delivers Lead or Confirm with the members of the present descriptor, or of an earlier one.
func (w *world) call(i, age int) bool {
	r := &w.r[i]
	at := r.applied
	if without("commit-first") && r.opened() {
		at = r.log
	}
	if age > int(at.last().index) || age > 0 && !w.wild {
		return false
	}
	d := at.upTo(at.last().index - uint8(age)).last().descriptor
	switch {
	case int(d.leader) != i || d.epoch <= r.ended && !(without("ended-call") && r.data == 0) || d.epoch < r.accepted:
		return false
	case d.epoch != r.epoch:
		r.fence(d.epoch)
		r.epoch, r.acked, r.inForce = d.epoch, r.data|1, r.rule
		r.data |= 1
		w.onLead(i)
	case d.generation == r.generation, d.generation < r.generation && !without("late-call"):
		return false
	}
	r.generation, r.rule = d.generation, ackRule{voters: d.counted()}
	if d.majority {
		r.rule = ackRule{voters: d.voters, majority: d.joining == 0 || without("convert-all")}
	}
	if without("observer-ignored") {
		r.rule.voters |= d.observers
	}
	return true
}

func (w *world) reload(i, _ int) bool {
	r := &w.r[i]
	if r.epoch == 0 || r.inForce == r.rule {
		return false
	}
	r.inForce = r.rule
	return true
}

// finish returns from Lead or Confirm.
func (w *world) finish(i, _ int) bool {
	r := &w.r[i]
	if !r.opened() || r.settled() || r.epoch != r.term || r.generation != r.view().generation {
		return false
	}
	if r.inForce != r.rule && !(r.open && without("confirm-reloads")) && !(!r.open && without("lead-reloads")) {
		return false
	}
	if !r.rule.metBy(w.holders(i, r.acked)) && !(r.open && without("confirm-covers")) {
		return false
	}
	r.open, r.confirmed = true, r.generation
	w.promised, w.topEpoch = w.promised|r.acked, max(w.topEpoch, r.epoch)
	return true
}

func (w *world) write(i, _ int) bool {
	if !w.r[i].open || w.writes >= w.records || !w.wild && !w.serves(i) {
		return false
	}
	w.writes++
	w.r[i].data |= 1 << w.writes
	return true
}

func (w *world) acknowledge(i, _ int) bool {
	r := &w.r[i]
	waiting := r.data &^ r.acked
	if !r.open || waiting == 0 {
		return false
	}
	next := waiting & -waiting
	have, rule := w.holders(i, next), r.inForce
	rule.majority = rule.majority || without("unanimity")
	replaced := without("observer-silent") && (have&(rule.voters|r.view().observers)).size() >= rule.voters.size()
	if !rule.metBy(have) && !replaced {
		return false
	}
	if have.size() < w.minCopies {
		w.violation = "a write is acknowledged by too few copies"
	}
	r.acked, w.promised = r.acked|next, w.promised|next
	return true
}

func (w *world) follow(j, _ int) bool {
	r := &w.r[j]
	d := r.view()
	if !d.copies().has(j) || int(d.leader) == j || d.epoch < max(r.term, r.accepted) || r.follows == d.epoch {
		return false
	}
	r.fence(d.epoch)
	r.follows, r.need = d.epoch, 0
	return true
}

// stream rewinds a follower, and sends it one record. The leader may use the answer at any later time.
func (w *world) stream(i, j int) bool {
	l, f := &w.r[i], &w.r[j]
	if l.epoch == 0 || f.follows != l.epoch || !w.reaches(i, j) || f.data == l.data && l.match[j] == f.data && !f.lost {
		return false
	}
	lacks := l.data &^ f.data
	f.data = f.data&l.data | lacks&-lacks
	l.match[j] |= f.data
	w.onStream(i, j)
	if f.lost && f.need == 0 {
		f.need = l.data
	}
	if f.data.holds(f.need) {
		f.lost, f.need = false, 0
	}
	return true
}

// drop deletes the copy and its accepted epoch. A removed replica keeps voting: when it may stop is Raft's concern.
func (w *world) drop(j, _ int) bool {
	r := &w.r[j]
	if r.data == 0 || !r.view().witnesses.has(j) && w.committed.last().members().has(j) {
		return false
	}
	r.fence(0)
	r.data, r.ended = 0, r.term
	if w.losses == 0 && w.those(func(_ int, r *replica) bool { return r.data.holds(w.promised) }) == 0 {
		w.violation = "the last copy of an acknowledged write is deleted"
	}
	return true
}

// Faults

func (w *world) restartStorage(i, _ int) bool {
	r := &w.r[i]
	if !w.wild {
		return false
	}
	r.ended = r.term // no earlier call survives the restart
	r.fence(r.accepted)
	return true
}

func (w *world) loseDisk(i, _ int) bool {
	r := &w.r[i]
	if w.wild && without("witness-disk") && r.view().witnesses.has(i) {
		*r = replica{}
		return true
	}
	if r.data == 0 || w.losses >= w.disks || !w.restartStorage(i, 0) {
		return false
	}
	w.losses++
	r.data, r.need, r.lost, r.accepted = 0, 0, true, 0
	return true
}

// check evaluates the invariants. For the design, it also checks the stronger one that implies them. A removed rule
// must cause real harm.
func (w *world) check() {
	servers := 0
	w.exposed = w.staleMajority()
	for i := range int(w.n) {
		r := &w.r[i]
		if w.leases && w.serves(i) {
			servers++
		}
		if r.open && r.epoch == w.topEpoch && !r.data.holds(w.promised) {
			w.violation = "the leader lacks an acknowledged write"
		}
		if w.committed.last().inSync.has(i) && !r.lost && !r.data.holds(w.promised) {
			w.exposed |= only(i)
		}
	}
	if w.exposed != 0 && removed == "none" {
		w.violation = "an in-sync copy lacks an acknowledged write"
	}
	if servers > 1 {
		w.violation = "two copies serve"
	}
}

// A step is taken by replica i. It changes nothing if it returns false.
type step struct {
	name   string
	do     func(w *world, i, arg int) bool
	arg    func(w *world) int // number of possible arguments
	weight int
}

func noArg(*world) int      { return 1 }
func aReplica(w *world) int { return int(w.n) }
func aSubset(w *world) int  { return 1 << w.n }
func anAge(*world) int      { return 4 }

var steps = []step{
	{"campaign", (*world).campaign, aSubset, 4},
	{"append", (*world).appendLog, aReplica, 120},
	{"commit", (*world).commit, noArg, 40},
	{"fortify", (*world).fortify, aReplica, 30},
	{"expire", (*world).expire, aReplica, 16},
	{"step down", (*world).giveUp, noArg, 1},
	{"transfer", (*world).transfer, aReplica, 4},
	{"pass on", (*world).passOn, aReplica, 30},
	{"open", (*world).open, noArg, 30},
	{"remove", (*world).remove, aReplica, 20},
	{"join", (*world).join, aReplica, 30},
	{"admit", (*world).admit, aReplica, 40},
	{"add learner", (*world).addLearner, aReplica, 6},
	{"swap", (*world).swap, aReplica, 20},
	{"promote", (*world).promote, aReplica, 20},
	{"leave joint", (*world).leaveJoint, noArg, 10},
	{"resize", (*world).resize, aReplica, 3},
	{"change role", (*world).changeRole, aReplica, 10},
	{"Lead or Confirm", (*world).call, anAge, 80},
	{"reload", (*world).reload, noArg, 20},
	{"return", (*world).finish, noArg, 30},
	{"write", (*world).write, noArg, 6},
	{"acknowledge", (*world).acknowledge, noArg, 30},
	{"Follow", (*world).follow, noArg, 20},
	{"stream", (*world).stream, aReplica, 60},
	{"Drop", (*world).drop, noArg, 6},
	{"restart storage", (*world).restartStorage, noArg, 1},
	{"lose disk", (*world).loseDisk, noArg, 1},
}
