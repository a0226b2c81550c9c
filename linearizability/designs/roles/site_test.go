package roles

import (
	"math/bits"
	"slices"
)

// Observers in a second site, and the recovery after the loss of a quorum

const observerSite = 3

var recoveries int // runs that have reached one

// history gives the copies positions. A real leader starts its epoch with a record, which the model's logs omit.
type history struct {
	epochs [256]struct {
		start  records // the leader's data when the epoch began
		parent uint8   // the epoch of the last record in that data
	}
	lastEpoch [maxReplicas]uint8 // of each copy's last record
}

func (w *world) onLead(i int) {
	r := &w.r[i]
	if e := &w.epochs[r.epoch]; w.lastEpoch[i] < r.epoch {
		e.start, e.parent, w.lastEpoch[i] = r.data, w.lastEpoch[i], r.epoch
	}
}

func (w *world) onStream(leader, j int) {
	e := w.r[leader].epoch
	for !w.r[j].data.holds(w.epochs[e].start) {
		e = w.epochs[e].parent
	}
	w.lastEpoch[j] = e
}

// position orders the copies by the epoch of their last record, and then by its offset.
func (w *world) position(i int) int {
	return int(max(w.lastEpoch[i], 1))<<8 | bits.OnesCount16(uint16(w.r[i].data))
}

// secondSite adds observers to a new shard. Then it loses either their site, or a quorum of the voters.
func (r *run) secondSite() {
	for range 2 {
		entries[0].observers |= only(int(r.n))
		r.site[r.n], r.r[r.n] = observerSite, replica{term: 1, data: 1, accepted: 1, follows: 1}
		r.n++
	}
	switch r.rand.IntN(8) {
	case 0:
		r.network(r.at(observerSite), 0, 0)
		r.expect("without the observers", r.acknowledged())
		before := r.committed.last().voters
		r.expect("of a move without the observers", func() bool {
			r.moves = true
			return r.committed.last().voters != before
		})
	case 1: // all survivors miss that the standby leaves the set
		r.stalledLogs = r.at(observerSite)
		r.network(0, only(1), ^set(0))
		r.play(r.rand.IntN(6000), 0, nil)
		r.recoverFrom(only(1)|r.stalledLogs, true /* positionsKnown */)
	default:
		r.injectFaults()
		survivors := (set(r.rand.Uint32()) | r.at(observerSite)) & (only(int(r.n)) - 1)
		if r.violation == "" && !r.newestDescriptor(survivors).quorum(survivors) {
			r.recoverFrom(survivors, r.rand.IntN(4) > 0)
		}
	}
}

func (w *world) newestDescriptor(among set) (d descriptor) {
	for i := range int(w.n) {
		if v := w.r[i].view(); among.has(i) && v.generation > d.generation {
			d = v
		}
	}
	return d
}

// chooseSurvivor returns the replica with which the shard continues, or -1. The positions of stopped nodes are unknown.
func (w *world) chooseSurvivor(candidates set, d descriptor, positionsKnown bool) int {
	rank := func(i int) []int {
		inSync, position, log := (d.inSync & only(i)).size(), 0, int(w.r[i].log.last().index)
		if positionsKnown && !without("data-position") {
			position = w.position(i)
		}
		if without("position-first") {
			return []int{inSync, position, log}
		}
		return []int{position, inSync, log}
	}
	best := -1
	for i := range int(w.n) {
		if candidates.has(i) && (best < 0 || slices.Compare(rank(i), rank(best)) > 0) {
			best = i
		}
	}
	return best
}

// recoverFrom plans a recovery, checks the plan, and applies it.
func (r *run) recoverFrom(survivors set, positionsKnown bool) {
	d := r.newestDescriptor(survivors)
	candidates := survivors & r.those(func(i int, x *replica) bool {
		return x.data != 0 && !x.lost || without("no-witness") && d.witnesses.has(i)
	})
	chosen := r.chooseSurvivor(candidates, d, positionsKnown)
	if chosen < 0 {
		return
	}
	recoveries++
	data := r.r[chosen].data
	better := candidates & r.those(func(_ int, x *replica) bool { return !data.holds(x.data & r.promised) })
	switch {
	case better != 0 && data == 0:
		r.violation = "the shard restarts empty, although a copy has survived"
	case better != 0 && positionsKnown:
		r.violation = "the chosen copy lacks an acknowledged write that another survivor has"
	case better != 0 && without("set-aside"):
		r.violation = "the last copy of an acknowledged write is deleted"
	case without("never-none") && d.inSync.has(chosen) && !data.holds(r.promised):
		r.violation = "a loss is not reported"
	default:
		r.continueAlone(chosen, survivors)
	}
}

// continueAlone makes a replica the only voter and the whole in-sync set. It refuses all other replicas.
func (r *run) continueAlone(i int, survivors set) {
	x := &r.r[i]
	stopped := ^only(i)
	if without("stays-down") {
		stopped &= survivors
	}
	for j := range int(r.n) {
		x.term = max(x.term, r.r[j].term)
		if j == i || stopped.has(j) {
			r.r[j].stepDown()
			r.r[j].fence(r.r[j].accepted)
		}
	}
	x.ended = x.term
	x.log = x.log.add(x.term, descriptor{generation: r.generations + 1, voters: only(i), inSync: only(i)})
	x.applied, r.committed, r.minCopies = x.log, x.log, 1
	r.promised &= x.data
	r.network(stopped, only(i), ^set(0))
	if without("stays-down") {
		r.terms, r.generations = 120, 120
		r.weigh(0)
		r.play(10_000, 0, nil)
	}
	r.expect("after a recovery", r.acknowledged())
}
