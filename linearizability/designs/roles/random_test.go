package roles

import (
	"fmt"
	"math/bits"
	"math/rand/v2"
	"slices"
)

// Random runs

type run struct {
	*world
	rand  *rand.Rand
	lots  []uint8
	trace bool
	taken int
}

// weigh sets the frequency of each step. With a spread, each run prefers other steps, and omits some.
func (r *run) weigh(spread int) {
	r.lots = r.lots[:0]
	for k, s := range steps {
		if spread > 0 && r.rand.IntN(4+s.weight/4) == 0 {
			continue
		}
		for range max(1, s.weight<<r.rand.IntN(spread+1)>>spread) {
			r.lots = append(r.lots, uint8(k))
		}
	}
}

// play attempts steps, wild in the given percentage, and reports whether it has reached the goal.
func (r *run) play(attempts, wild int, goal func() bool) bool {
	for ; attempts > 0 && r.violation == ""; attempts-- {
		s, i := &steps[r.lots[r.rand.IntN(len(r.lots))]], r.rand.IntN(int(r.n))
		if r.rand.IntN(2) == 0 {
			i = int(r.committed.last().leader) // most steps are its own
		}
		arg := r.rand.IntN(s.arg(r.world))
		r.wild = wild > 0 && r.rand.IntN(100) < wild
		if r.down.has(i) && s.name != "expire" || !s.do(r.world, i, arg) {
			continue
		}
		r.taken++
		if r.trace {
			x := &r.r[i]
			fmt.Printf("r%d %-15s %d  term %d data %b promised %b, log ends with %+v\n",
				i, s.name, arg, x.term, x.data, r.promised, x.log.last().descriptor)
		}
		r.check()
		if goal != nil && goal() {
			return true
		}
		if r.wild && r.exposed != 0 {
			r.exploit()
		}
	}
	return false
}

// exploit lets a copy take over that lacks an acknowledged write.
func (r *run) exploit() {
	r.network(0, 0, 0)
	to := bits.TrailingZeros8(uint8(r.exposed))
	for i := range int(r.n) {
		if r.r[i].leads {
			r.restartStorage(i, 0)
			r.transfer(i, to)
		}
	}
	if r.committed.last().majority {
		r.network(^r.exposed, 0, 0)
	}
	r.weigh(0)
	r.play(10_000, 0, nil)
}

func (r *run) at(site int) set {
	return r.those(func(j int, _ *replica) bool { return r.site[j] == site })
}

// network replaces the faults: the nodes in down stop, and those in a cannot reach those in b.
func (r *run) network(down, a, b set) {
	r.down, r.cut = down, [maxReplicas]set{}
	for i := range maxReplicas {
		if a.has(i) {
			r.cut[i] = b &^ a
		} else if b.has(i) {
			r.cut[i] = a
		}
	}
	if r.trace {
		fmt.Printf("down %b, cut between %b and %b\n", down, a, b)
	}
}

// expect runs without wild steps until the goal is reached, although the present faults last.
func (r *run) expect(what string, goal func() bool) {
	r.weigh(0)
	r.moves, r.terms, r.generations, r.replicas = false, 120, 120, maxReplicas
	if r.violation == "" && checkProgress && !goal() && !r.play(1_000_000, 0, goal) && r.violation == "" {
		r.violation = "no progress " + what
	}
}

// acknowledged returns the goal that a new write is acknowledged. The client retries a write that the leader does not
// have.
func (r *run) acknowledged() func() bool {
	first := r.writes + 1
	return func() bool {
		r.records = r.writes
		if r.those(func(i int, x *replica) bool {
			return r.serves(i) && x.data>>first == 0
		}) != 0 {
			r.records = min(r.writes+1, 15)
		}
		return r.promised>>first != 0
	}
}

// needsRecovery reports whether too many copies have lost their disks: all that are in sync, or a majority.
func (r *run) needsRecovery() bool {
	d := r.committed.last()
	if d.majority {
		return !d.quorum(r.those(func(_ int, x *replica) bool { return !x.lost }))
	}
	mayLead := d.inSync
	if d.old != 0 { // no learner is promoted in a joint configuration
		mayLead &^= d.learners
	}
	return r.those(func(j int, x *replica) bool { return mayLead.has(j) && !x.lost }) == 0 && r.losses > 0
}

// singleFault starts moves and hand-overs in a healthy shard, and then injects one lasting fault.
func (r *run) singleFault() {
	r.play(r.rand.IntN(6000), 0, nil)
	victim := r.rand.IntN(int(r.n))
	switch r.rand.IntN(4) {
	case 0:
		r.network(only(victim), 0, 0)
		r.expect("without one node", r.acknowledged())
	case 1:
		r.network(r.at(r.site[victim]), 0, 0)
		r.expect("without one site", r.acknowledged())
	case 2:
		r.network(0, r.at(r.site[victim]), r.at((r.site[victim]+1)%3))
		r.expect("without the link between two sites", r.acknowledged())
	case 3:
		r.wild, r.disks = true, 1
		r.loseDisk(victim, 0)
		r.expect("after the loss of one disk", r.acknowledged())
	}
}

// injectFaults runs some phases with any faults.
func (r *run) injectFaults() {
	r.reshape = r.rand.IntN(2) == 0
	wild := []int{10, 40, 100}[r.rand.IntN(3)]
	length, stable := []int{200, 1000}[r.rand.IntN(2)], r.rand.IntN(3) == 0
	phases := 1 + r.rand.IntN(30)
	for phase := range phases {
		some := func() set { return set(r.rand.Uint32() & r.rand.Uint32()) }
		switch r.rand.IntN(7) {
		case 0:
			few := some()
			few &= some()
			r.network(few, some(), some())
		case 1:
			r.network(0, r.at(0), r.at(1))
		case 2:
			r.network(0, only(int(r.committed.last().leader)), ^set(0))
		case 3, 4:
			r.network(0, 0, 0)
		}
		r.weigh(4)
		if stable { // elections would interrupt the long sequences within an epoch
			r.lots = slices.DeleteFunc(r.lots, func(k uint8) bool { return steps[k].weight < 5 })
		}
		r.records = uint8(1 + 10*phase/phases)
		r.play(r.rand.IntN(length), wild, nil)
	}
}

// chaos injects any faults. Afterwards the shard must serve, also without the link between its data sites, and all
// copies must return to the set.
func (r *run) chaos() {
	r.injectFaults()
	// With majorities, a lost disk and a cut link together can leave the Raft leader with too few answers to Fence.
	r.network(0, 0, 0)
	if !r.reshape && !(converting && r.losses > 0) && r.rand.IntN(2) == 0 {
		r.network(0, r.at(0), r.at(1))
	}
	written := r.acknowledged()
	r.expect("after the faults", func() bool { return written() || r.needsRecovery() })
	if r.needsRecovery() {
		excused++
		return
	}
	r.network(0, 0, 0)
	r.expect("of a copy towards the set", func() bool {
		d := r.committed.last()
		return d.inSync == d.copies()&^d.observers
	})
}

// shortFault isolates the leader for less than failover_after.
func (r *run) shortFault() {
	r.moves = false
	r.weigh(0)
	r.play(4000, 0, nil)
	r.patient = true
	r.network(0, only(0), ^set(0))
	r.play(r.rand.IntN(4000), 0, nil)
	r.network(0, 0, 0)
	r.patient = false
	r.expect("after a short fault", r.acknowledged())
	if r.violation == "" && checkProgress && r.topEpoch != 1 {
		r.violation = "no progress in the same epoch after a short fault"
	}
}

var (
	checkProgress = true
	excused       int // runs that need cairn shard recover
)

func random(seed uint64, trace bool) *run {
	r := &run{rand: rand.New(rand.NewPCG(seed, 1)), trace: trace}
	r.world = start(bounds{
		copies: []int{2, 2, 4}[r.rand.IntN(3)], minCopies: []int{1, 1, 2}[r.rand.IntN(3)],
		terms: 30, generations: 60, records: 10, disks: uint8(r.rand.IntN(3)), replicas: maxReplicas - 1, leases: true,
	})
	r.moves = r.rand.IntN(3) > 0
	r.weigh(4)
	switch k := r.rand.IntN(26); {
	case k >= 20 && !converting:
		r.secondSite()
	case k == 0:
		r.shortFault()
	case k < 6:
		r.singleFault()
	default:
		r.chaos()
	}
	return r
}
