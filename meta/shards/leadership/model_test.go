package leadership

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

var (
	runs     = flag.Int("runs", 3000, "random runs of the model")
	firstRun = flag.Uint64("first", 1, "seed of the first run")
)

// TestModel runs the copies of one shard with a simple database, in random order: elections, crashes, lost answers,
// partitions, moves, hand-overs, and conditions that have nothing to do with the copies' state. It checks that each
// leader has every write that was acknowledged before it served, and that the shard gets a leader when the faults end,
// although the conditions remain. Leases are left to virtual clusters.
func TestModel(t *testing.T) {
	count := *runs
	if testing.Short() {
		count /= 4
	}
	seen := map[string]int{}
	for seed := *firstRun; seed < *firstRun+uint64(count); seed++ {
		w := newModel(seed, seen)
		for steps := 0; steps < 2000 && w.failure == "" && !w.endsFaults; steps++ {
			w.step()
		}
		if w.failure == "" {
			w.awaitLeader()
		}
		if w.failure != "" {
			t.Fatalf("seed %d: %s\nlast steps:\n%s", seed, w.failure, w.trace())
		}
	}
	t.Logf("seen: %v", seen)
	for _, what := range []string{
		"served after take-over", "served after hand-over", "leadership moved to a copy that holds more",
		"voters changed", "copy lost", "yield failed", "leader's storage restarted",
		"candidate fenced", "candidate forgot its term", "opened before the term's first commit",
		"leadership moved to a fitter copy", "waited for a fitter copy", "unfit copy served", "leader deposed",
		"partition during a swap", "served after most new voters lost their copies",
		"floor raised", "waited for the floor", "floor was out of reach",
	} {
		if seen[what] < count/300 {
			t.Errorf("%s: got %d in %d runs, want more", what, seen[what], count)
		}
	}
}

const nodes = 5

// model is a cluster with one shard. Raft is reduced to its guarantees: terms grow, one leader holds the lease, and
// only the leader of the latest term changes the descriptor.
type model struct {
	rand      *rand.Rand
	floorRand *rand.Rand // nil: the run has no floor
	seen      map[string]int
	term      uint64
	leader    base.NodeID
	lease     bool // the leader of the latest term may hold it; an earlier one cannot
	committed *metapb.RangeDescriptor
	nodes     [nodes + 1]*modelNode
	pending   []func()      // calls and answers in flight, which run in random order
	waits     []func() bool // calls of a leader's storage that wait for its followers
	acked     []uint64
	writes    uint64
	goal      change.Goal
	log       []string
	failure   string

	side       [nodes + 1]bool // the copies reach each other only on the same side of a partition
	onlySwaps  bool            // the shard keeps three voters, and completes each move
	endsFaults bool            // the run has reached a rare state, and now only has to get a leader

	volatility
}

// modelNode is a node: what its replica knows, its Copy, and its storage.
type modelNode struct {
	id        base.NodeID
	applied   *metapb.RangeDescriptor
	term      uint64
	leads     bool // applied an entry of its term
	campaign  modelCampaign
	core      Copy
	busy      bool // a step is under way
	successor base.ReplicaID
	restarts  int
	copies    map[base.ReplicaID]*modelCopy
	hadCopy   map[base.ReplicaID]bool
	now       base.Instant
	policy    *metapb.PlacementPolicy
	effect    metapb.Effect // of the conditions of its copies
	patience  Patience
}

// modelCopy is a copy of the shard in the database of a node. Its log is synced, unless the model is volatile.
type modelCopy struct {
	epoch    uint64 // the highest epoch that the copy has accepted
	exists   bool
	lost     bool // replaces a lost copy
	floor    *Position
	log      []modelRecord
	follows  base.NodeID
	leads    bool // the copy leads at epoch
	open     bool
	first    int // length of the log with the first record of the epoch
	synced   map[base.ReplicaID]int
	members  *metapb.RangeDescriptor
	answered int // everything up to here was acknowledged to clients

	volatileCopy
}

type modelRecord struct{ epoch, write uint64 }

func newModel(seed uint64, seen map[string]int) *model {
	w := &model{rand: rand.New(rand.NewPCG(seed, 0)), seen: seen, term: 1, onlySwaps: seed%2 == 0}
	if seed%3 > 0 {
		w.floorRand = rand.New(rand.NewPCG(seed, 2))
	}
	w.committed = &metapb.RangeDescriptor{
		RangeId:       100,
		KeyspaceId:    uint64(base.KeyspaceID(100).AsManaged()),
		Generation:    1,
		NextReplicaId: 4,
	}
	for i := range nodes {
		w.nodes[i+1] = &modelNode{
			id:      base.NodeID(i + 1),
			now:     1,
			copies:  map[base.ReplicaID]*modelCopy{},
			hadCopy: map[base.ReplicaID]bool{},
		}
		if i < 3 {
			w.committed.Replicas = append(w.committed.Replicas, &metapb.Replica{
				ReplicaId: uint64(i + 1),
				NodeId:    uint64(i + 1),
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
			w.nodes[i+1].applied = w.committed
		}
	}
	return w
}

func (w *model) note(format string, args ...any) {
	w.log = append(w.log, fmt.Sprintf(format, args...))
	if len(w.log) > 60 {
		w.log = w.log[1:]
	}
}

func (w *model) trace() (s string) {
	for _, l := range w.log {
		s += "  " + l + "\n"
	}
	return s
}

func (w *model) fail(format string, args ...any) { w.failure = fmt.Sprintf(format, args...) }

func (w *model) step() {
	n := w.nodes[1+w.rand.IntN(nodes)]
	if w.leader != 0 && w.rand.IntN(3) == 0 {
		n = w.nodes[w.leader]
	}
	switch at := w.rand.IntN(500); {
	case at < 13 && w.onlySwaps && w.rand.IntN(4) > 0: // frequent faults would let few moves reach their swap
	case at < 2:
		w.elect(0)
	case at < 4:
		w.restart(n)
	case at < 5:
		w.lose(n)
	case at < 8 && w.volatile:
		w.crash(n)
	case at < 6:
		w.restartStorage(w.nodes[max(w.leader, 1)])
	case at < 12:
		if n.leads && n.applied != nil {
			n.successor = base.ReplicaID(n.applied.Replicas[w.rand.IntN(len(n.applied.Replicas))].ReplicaId)
		}
	case at < 13:
		w.campaign(n)
	case at < 16:
		w.side = [nodes + 1]bool{}
	case at < 22:
		w.changeConditions(n)
	case at < 100:
		w.learn(n)
	case at < 200:
		w.take(n)
	case at < 280:
		w.write(n)
	case at < 360:
		w.replicate(n)
	case at < 400:
		w.move()
	default:
		w.deliver()
		w.deliver()
	}
	w.maybeRaiseFloor()
	w.checkWaits()
}

func (w *model) checkWaits() {
	waits := w.waits
	w.waits = nil
	for _, f := range waits {
		if !f() {
			w.waits = append(w.waits, f)
		}
	}
}

// elect lets a voter win an election: the given one, or any.
func (w *model) elect(to base.NodeID) {
	var voters []base.NodeID
	for _, r := range w.committed.Replicas {
		if isVoter(r) {
			voters = append(voters, base.NodeID(r.NodeId))
		}
	}
	if !slices.Contains(voters, to) {
		to = voters[w.rand.IntN(len(voters))]
	}
	w.term++
	w.leader, w.lease = to, true
	for _, id := range voters {
		if id == to || w.rand.IntN(3) > 0 {
			w.nodes[id].term, w.nodes[id].leads = w.term, false
		}
	}
	w.nodes[to].campaign = modelCampaign{w.term, w.committed.Generation, raftgroup.Leader}
	w.note("n%d wins term %d", to, w.term)
}

// learn lets a replica apply what is committed. The leader then leads.
func (w *model) learn(n *modelNode) {
	if n.term > w.term { // a candidate hears from no leader
		w.endCampaign(n)
		return
	}
	if desc.ReplicaOn(w.committed, n.id) == nil {
		if n.applied != nil { // its range has removed it
			delete(n.copies, base.ReplicaID(desc.ReplicaOn(n.applied, n.id).GetReplicaId()))
			n.applied, n.core, n.leads, n.busy = nil, Copy{}, false, false
		}
		return
	}
	if was := desc.ReplicaOn(n.applied, n.id); was != nil &&
		was.ReplicaId != desc.ReplicaOn(w.committed, n.id).ReplicaId {
		delete(n.copies, base.ReplicaID(was.ReplicaId))
		n.core, n.busy = Copy{}, false
	}
	n.applied = w.committed
	n.term, n.campaign = w.term, modelCampaign{}
	n.leads = w.leader == n.id
}

// restart restarts a node with its storage. A leader loses its term, because it lost its lease.
func (w *model) restart(n *modelNode) {
	n.core, n.busy, n.leads, n.successor = Copy{}, false, false, 0
	n.term, n.campaign = min(n.term, w.term), modelCampaign{}
	n.restarts++
	for _, c := range n.copies {
		c.follows, c.leads, c.open = 0, false, false
	}
	if w.leader == n.id {
		w.leader, w.lease = 0, false
		w.elect(0)
	}
	w.note("n%d restarts", n.id)
}

// restartStorage restarts the storage of a node without the node. A leader loses records that not enough copies have:
// it had sent them before it synced them.
func (w *model) restartStorage(n *modelNode) {
	if n.applied == nil {
		return
	}
	n.restarts++
	n.busy = false
	n.core.OnRestarted()
	for id, c := range n.copies {
		if c.leads {
			synced := max(c.first-1, c.answered, c.committed(id))
			c.log = c.log[:synced]
			w.seen["leader's storage restarted"]++
		}
		c.follows, c.leads, c.open = 0, false, false
	}
	w.note("the storage of n%d restarts", n.id)
}

func (n *modelNode) facts() Facts {
	leads, campaigns := n.standing()
	return Facts{
		Descriptor: n.applied, Replica: base.ReplicaID(desc.ReplicaOn(n.applied, n.id).GetReplicaId()),
		Term: n.term, Leads: leads, Campaigns: campaigns, Successor: n.successor,
		Now: n.now, Policy: n.policy,
	}
}

func (n *modelNode) copy(id base.ReplicaID) *modelCopy {
	if n.copies[id] == nil {
		n.copies[id] = &modelCopy{}
	}
	return n.copies[id]
}

// later schedules f to run at a random later time.
func (w *model) later(f func()) { w.pending = append(w.pending, f) }

func (w *model) deliver() {
	if len(w.pending) == 0 {
		return
	}
	i := w.rand.IntN(len(w.pending))
	f := w.pending[i]
	w.pending = slices.Delete(w.pending, i, i+1)
	f()
}

// lost reports whether a message between nodes is lost.
func (w *model) lost() bool { return w.rand.IntN(10) == 0 }

// take starts the next step of a copy, when the previous one has ended.
func (w *model) take(n *modelNode) {
	if n.applied == nil || n.busy {
		return
	}
	f := n.facts()
	next := n.core.Next(f)
	if next.Action == Idle {
		return
	}
	w.note("n%d gen %d: %s", n.id, f.Descriptor.Generation, describe(next))
	w.checkEarlyStep(n, f, next)
	if n.core.FloorWait(f) != "" {
		w.seen["waited for the floor"]++
	}
	w.countRanking(n, f, next)
	n.busy = true
	life := n.restarts
	done := func(change func()) { // the answer reaches the node, unless it has restarted
		w.later(func() {
			if n.restarts == life {
				n.busy = false
				change()
			}
		})
	}
	switch next.Action {
	case Fence:
		n.busy = false
		for _, id := range next.Replicas {
			to := w.nodes[desc.Replica(f.Descriptor, id).GetNodeId()]
			w.later(func() {
				if w.side[to.id] != w.side[n.id] {
					return
				}
				h, ok := to.fence(id, f.Term, next.Epoch)
				if !ok && id == f.Replica && n.restarts == life {
					n.core.OnOwnFenceFailed(next.Epoch)
				}
				if ok && !w.lost() {
					w.later(func() {
						if n.restarts == life {
							n.core.OnHeld(next.Epoch, id, h)
						}
					})
				}
			})
		}
	case Propose:
		w.later(func() {
			last := w.committed.ShardLeader
			l := next.Leader
			if w.term == f.Term && !w.lost() && l.Epoch >= last.GetEpoch() &&
				(l.Epoch > last.GetEpoch() || !last.Closed && l.ReplicaId == last.ReplicaId) {
				w.checkFloor(n, l)
				w.onOpening(n.copy(f.Replica), next)
				w.committed = desc.WithShardLeader(w.committed, l)
				w.note("n%d commits gen %d: %v", n.id, w.committed.Generation, l)
			}
			done(func() { w.learn(n) })
		})
	case Transfer:
		n.busy = false
		if next.Reason == "its copy holds more" {
			w.seen["leadership moved to a copy that holds more"]++
		}
		n.core.OnTransfer(next.Epoch)
		w.later(func() {
			if w.term == f.Term && !w.lost() {
				w.transfer(base.NodeID(desc.Replica(w.committed, next.To).GetNodeId()))
			}
		})
	case Follow:
		w.later(func() {
			if n.restarts != life {
				return
			}
			c := n.copy(f.Replica)
			if !c.accept(next.Epoch) {
				done(func() {})
				return
			}
			if !c.exists {
				c.exists, c.lost = true, n.hadCopy[f.Replica]
			}
			n.hadCopy[f.Replica] = true
			c.follows, c.leads, c.open = base.NodeID(next.Leader.NodeId), false, false
			done(func() { n.core.OnFollowing(next.Epoch) })
		})
	default:
		w.storage(n, f, next, life, done)
	}
}

// storage carries out a step of the leader's storage.
func (w *model) storage(n *modelNode, f Facts, next Step, life int, done func(func())) {
	w.later(func() {
		if n.restarts != life {
			return
		}
		c := n.copy(f.Replica)
		if !c.accept(next.Epoch) || next.Action != Lead && !c.leads {
			done(func() {})
			return
		}
		switch next.Action {
		case Lead:
			if c.demotedAt == next.Epoch {
				done(n.core.OnRestarted)
				return
			}
			c.crashed = false
			c.exists, n.hadCopy[f.Replica] = true, true
			if !c.leads {
				c.leads, c.follows, c.synced = true, 0, map[base.ReplicaID]int{}
				if c.first > 0 && c.members.ShardLeader.Epoch == next.Epoch {
					w.fail("n%d starts epoch %d twice, so its positions are ambiguous", n.id, next.Epoch)
				}
				c.log = append(c.log, modelRecord{epoch: next.Epoch})
				c.first = len(c.log)
			}
			c.members = f.Descriptor
			w.until(n, life, c, done, func() bool { return w.volatile || c.committed(f.Replica) >= c.first }, func() {
				done(func() {
					n.core.OnLeading(next.Epoch, f.Descriptor.Generation)
					if n.core.Serves(n.facts()) {
						c.open = true
						w.served(n, c)
					}
				})
			})
		case Confirm:
			c.members = f.Descriptor
			before := max(c.answered, c.first)
			w.until(n, life, c, done, func() bool { return c.committed(f.Replica) >= before }, func() {
				done(func() { n.core.OnConfirmed(next.Epoch, f.Descriptor.Generation) })
			})
		case Yield:
			c.open = false
			if w.volatile {
				c.demotedAt = next.Epoch
			}
			if w.rand.IntN(4) == 0 {
				w.seen["yield failed"]++
				done(func() { n.core.OnYielded(next.Epoch, nil); n.successor = 0 })
				return
			}
			w.until(n, life, c, done, func() bool {
				return c.synced[next.To] >= len(c.log) && c.committed(f.Replica) >= len(c.log)
			}, func() {
				p := c.position()
				done(func() { n.core.OnYielded(next.Epoch, &p) })
			})
		}
	})
}

// until waits until the leader's copy meets a condition. If it does not lead any more, the call fails.
func (w *model) until(n *modelNode, life int, c *modelCopy, done func(func()), condition func() bool, then func()) {
	epoch := c.epoch
	w.waits = append(w.waits, func() (over bool) {
		switch {
		case n.restarts != life || !c.leads || c.epoch != epoch:
			if done != nil {
				done(func() {})
			}
			return true
		case condition():
			then()
			return true
		}
		return false
	})
}

// served checks a copy that starts to serve.
func (w *model) served(n *modelNode, c *modelCopy) {
	what := "take-over"
	if len(n.core.answers) == 1 {
		what = "hand-over"
	}
	w.seen["served after "+what]++
	w.note("n%d serves at epoch %d", n.id, c.epoch)
	for _, id := range w.acked {
		if !hasWrite(c.log, id) && !w.isReportedLost(id) {
			w.fail("n%d leads at epoch %d without write %d, which was acknowledged", n.id, c.epoch, id)
		}
	}
}

func (c *modelCopy) accept(epoch uint64) bool {
	if epoch < c.epoch {
		return false
	}
	if epoch > c.epoch {
		c.epoch, c.leads, c.open, c.follows = epoch, false, false, 0
	}
	return true
}

func (c *modelCopy) position() Position {
	if len(c.log) == 0 {
		return Position{}
	}
	return Position{c.log[len(c.log)-1].epoch, uint64(len(c.log))}
}

// fence is what Shards.Fence does on the called node.
func (n *modelNode) fence(id base.ReplicaID, term, epoch uint64) (Held, bool) {
	if n.applied == nil || uint64(id) != desc.ReplicaOn(n.applied, n.id).GetReplicaId() || n.term != term {
		return Held{}, false
	}
	c := n.copy(id)
	switch {
	case !c.accept(epoch):
		return Held{}, false
	case !c.exists:
		return Held{Whole: true}, !n.hadCopy[id]
	case c.lost && c.floor == nil:
		return Held{}, false
	case c.lost:
		return Held{Position: *c.floor}, true
	}
	delay := time.Duration(uint64(id)*uint64(len(c.log)+1)%3) * time.Second // arbitrary, but the same for each caller
	return Held{Position: c.position(), Whole: true, LeadDelay: delay, Effect: n.effect, Crashed: c.crashed}, true
}

// committed returns how much of the leader's log enough members have.
func (c *modelCopy) committed(own base.ReplicaID) int {
	out := len(c.log)
	for _, inNew := range []bool{true, false} {
		var has []int
		for _, r := range c.members.Replicas {
			n, o := desc.Votes(r.Role)
			if inNew && n || !inNew && o {
				if id := base.ReplicaID(r.ReplicaId); id == own {
					has = append(has, len(c.log))
				} else {
					has = append(has, c.synced[id])
				}
			}
		}
		slices.Sort(has)
		out = min(out, has[(len(has)-1)/2])
	}
	return out
}

// write lets a client write to a node's copy, if the copy serves clients.
func (w *model) write(n *modelNode) {
	r := desc.ReplicaOn(n.applied, n.id)
	c := n.copies[base.ReplicaID(r.GetReplicaId())]
	if c == nil || !w.serves(n, c) {
		return
	}
	w.writes++
	id := w.writes
	c.log = append(c.log, modelRecord{c.epoch, id})
	end := len(c.log)
	w.until(n, n.restarts, c, nil, func() bool { return c.committed(base.ReplicaID(r.ReplicaId)) >= end }, func() {
		c.answered = max(c.answered, end)
		w.acked = append(w.acked, id)
		w.note("write %d is acknowledged by n%d", id, n.id)
	})
}

func (w *model) serves(n *modelNode, c *modelCopy) bool {
	return c.open && c.leads && w.lease && w.leader == n.id && n.term == w.term && n.leads && n.core.Serves(n.facts())
}

// replicate lets a follower copy some of its leader's log.
func (w *model) replicate(n *modelNode) {
	id := base.ReplicaID(desc.ReplicaOn(n.applied, n.id).GetReplicaId())
	c := n.copies[id]
	if c == nil || c.follows == 0 {
		return
	}
	from := w.nodes[c.follows]
	l := from.copies[base.ReplicaID(desc.ReplicaOn(from.applied, from.id).GetReplicaId())]
	if l == nil || !l.leads || l.epoch != c.epoch || w.side[from.id] != w.side[n.id] {
		return
	}
	if c.lost && c.floor == nil {
		p := l.position()
		c.floor = &p
	}
	same := 0
	// Records with the same offset and epoch are identical.
	for same < len(c.log) && same < len(l.log) && c.log[same].epoch == l.log[same].epoch {
		same++
	}
	more := min(len(l.log), same+1+w.rand.IntN(4))
	c.log = append(slices.Clone(l.log[:same]), l.log[same:more]...)
	if c.lost && c.position().Compare(*c.floor) >= 0 {
		c.lost, c.floor = false, nil
	}
	c.onReplicated(l)
	synced, epoch := len(c.log), c.epoch
	w.later(func() {
		if l.leads && l.epoch == epoch && !w.lost() {
			l.synced[id] = max(l.synced[id], synced)
		}
	})
}

// move takes a step towards other nodes for the replicas, as node/ranges does.
func (w *model) move() {
	if w.onlySwaps {
		w.chooseSwap()
	} else if len(w.goal.Voters) == 0 || w.rand.IntN(20) == 0 {
		var to []base.NodeID
		for _, n := range w.rand.Perm(nodes)[:2+w.rand.IntN(3)] {
			to = append(to, base.NodeID(n+1))
		}
		w.goal = change.VotersOn(to...)
	}
	n := w.nodes[max(w.leader, 1)]
	if n.applied == nil || !n.leads {
		return
	}
	f := n.facts()
	st := raftgroup.Status{Replica: f.Replica, Role: raftgroup.Leader, Descriptor: f.Descriptor}
	for _, r := range f.Descriptor.Replicas {
		st.Progress = append(st.Progress, raftgroup.Progress{
			Replica: base.ReplicaID(r.ReplicaId),
			State:   "replicate",
			Recent:  true,
		})
	}
	seen := change.Observe(&st, nil)
	if !n.core.Confirmed(f) {
		seen.Blocked = "the leader is not ready"
	}
	c := n.copy(f.Replica)
	for _, r := range f.Descriptor.Replicas {
		if id := base.ReplicaID(r.ReplicaId); id != f.Replica && c.synced[id] < len(c.log)-1 {
			seen.Lagging = append(seen.Lagging, id)
		}
	}
	step, _ := change.Next(f.Descriptor, seen, w.goal)
	switch {
	case step.Transfer != 0:
		n.successor = step.Transfer
	case step.Propose != nil:
		w.checkChange(c, f.Descriptor, step.Propose)
		w.later(func() {
			if w.term == f.Term && w.committed.Generation == f.Descriptor.Generation {
				w.committed = step.Propose
				w.seen["voters changed"]++
				w.note("n%d: %s: %s", n.id, step.Reason, desc.Format(w.committed))
				if desc.Joint(w.committed) {
					w.disturbSwap(n)
				}
			}
		})
	}
}
