package leadership

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// LagWatch decides when the leader of an asynchronous shard raises the floor (floor.go). It serves for one epoch.
//
// While a voter has not caught up, the watch remembers when the leader has reached which position. Once such a sample
// is max_loss old, the leader asks the lagging voters for their positions, because its own storage knows nothing about
// a follower that is not connected. If a voter lacks the sample, that sample becomes the floor.
//
// A voter that is below the floor cannot lead already, so it causes a further raise only once per floorRefresh.
//
// The caller must pass each status of the leader to OnStatus. While Pending reports true, it must also do this once a
// second: read the status, pass the answers of the voters in ToAsk to OnPosition, and commit the result of Due.
//
// The zero value is ready for use. It is not safe for concurrent use.
type LagWatch struct {
	voters []watchedVoter // without the leader
	floor  Position       // as in the descriptor
	// opening is the position of a leader that has taken no client's write in its epoch yet. See OnOpening.
	opening Position
	// samples ascend in both time and position. Invariant: each is above the floor, and above the known position of
	// some voter that has not caught up. So a healthy shard has none.
	samples  []Sample
	raisedAt base.Instant // when the leader has last raised the floor in this epoch; 0: never
}

// Sample is a position of the leader, with the time at which the leader is first known to have reached it.
type Sample struct {
	Position Position
	At       base.Instant
}

// Progress is what the leader's storage reports about a follower.
type Progress struct {
	CaughtUp bool // as in shard.Follower
	HasAll   bool // it has caught up, and lacks nothing
}

type watchedVoter struct {
	replica  base.ReplicaID
	node     base.NodeID
	caughtUp bool
	known    Position // the voter has reached it, and may be further
}

// OnDescriptor records the voters and the floor.
func (w *LagWatch) OnDescriptor(d *metapb.RangeDescriptor, leader base.ReplicaID) {
	w.floor = PositionOf(d.Shard.Floor.GetPosition())
	var voters []watchedVoter
	for _, r := range d.Replicas {
		if idOf(r) == leader || !desc.CanLead(d, r) {
			continue
		}
		v := watchedVoter{replica: idOf(r), node: base.NodeID(r.NodeId), caughtUp: true}
		if previous := w.voter(idOf(r)); previous != nil {
			v = *previous
		}
		voters = append(voters, v)
	}
	w.voters = voters
	w.prune()
}

// OnOpening records the position at which a leader has started to serve although no follower can reach it. The first
// record of an epoch is no client's write. A floor at that record would keep the shard from replacing such a leader.
func (w *LagWatch) OnOpening(p Position) { w.opening = p }

// OnStatus records the leader's position, and the state of its followers.
func (w *LagWatch) OnStatus(now Sample, maxLoss time.Duration, progressOf func(base.ReplicaID) Progress) {
	for i := range w.voters {
		v := &w.voters[i]
		p := progressOf(v.replica)
		v.caughtUp = p.CaughtUp
		if p.HasAll {
			v.known = now.Position
		} else if p.CaughtUp && v.known.Compare(w.floor) < 0 {
			v.known = w.floor
		}
	}
	isNew := true
	if n := len(w.samples); n > 0 {
		last := w.samples[n-1]
		isNew = now.Position.Compare(last.Position) > 0 && now.At.Sub(last.At) >= maxLoss/samplesPerMaxLoss
	}
	if isNew && w.matters(now) {
		w.samples = append(w.samples, now)
	}
	w.prune()
	if i := w.newestOlderThan(now.At, maxLoss); i > 0 { // it supersedes the earlier samples
		w.samples = slices.Delete(w.samples, 0, i)
	}
}

// Lags reports whether a voter has not caught up, so that each new write matters.
func (w *LagWatch) Lags() bool {
	return slices.ContainsFunc(w.voters, func(v watchedVoter) bool { return !v.caughtUp })
}

// Pending reports whether a voter may lack a write that the floor does not cover yet.
func (w *LagWatch) Pending() bool { return len(w.samples) > 0 }

// ToAsk returns the nodes of the voters that may lack a write that is older than maxLoss.
func (w *LagWatch) ToAsk(now base.Instant, maxLoss time.Duration) (nodes []base.NodeID) {
	i := w.newestOlderThan(now, maxLoss)
	for _, v := range w.voters {
		if i >= 0 && v.lacks(w.samples[i]) {
			nodes = append(nodes, v.node)
		}
	}
	return nodes
}

// OnPosition records the position that the node of a voter has reported.
func (w *LagWatch) OnPosition(node base.NodeID, p Position) {
	for i := range w.voters {
		if w.voters[i].node == node {
			w.voters[i].known = p
		}
	}
	w.prune()
}

// Due returns the sample that should become the floor now, if there is one. ToAsk has the voters that are below it.
func (w *LagWatch) Due(now base.Instant, maxLoss time.Duration) (_ Sample, ok bool) {
	i := w.newestOlderThan(now, maxLoss)
	if i < 0 {
		return Sample{}, false
	}
	staleMayLead := slices.ContainsFunc(w.voters, func(v watchedVoter) bool {
		return v.lacks(w.samples[i]) && v.known.Compare(w.floor) >= 0
	})
	return w.samples[i], staleMayLead || w.raisedAt == 0 || now.Sub(w.raisedAt) >= floorRefresh
}

// Known returns the position that a voter is known to have reached.
func (w *LagWatch) Known(id base.ReplicaID) Position {
	if v := w.voter(id); v != nil {
		return v.known
	}
	return Position{}
}

// OnRaised records that the floor has been committed.
func (w *LagWatch) OnRaised(floor Position, now base.Instant) {
	w.floor, w.raisedAt = floor, now
	w.prune()
}

func (w *LagWatch) voter(id base.ReplicaID) *watchedVoter {
	if i := slices.IndexFunc(w.voters, func(v watchedVoter) bool { return v.replica == id }); i >= 0 {
		return &w.voters[i]
	}
	return nil
}

// newestOlderThan returns the index of the newest sample that has at least the given age, or -1.
func (w *LagWatch) newestOlderThan(now base.Instant, age time.Duration) int {
	n := 0
	for n < len(w.samples) && now.Sub(w.samples[n].At) >= age {
		n++
	}
	return n - 1
}

// prune restores the invariant of samples.
func (w *LagWatch) prune() {
	w.samples = slices.DeleteFunc(w.samples, func(s Sample) bool { return !w.matters(s) })
	if len(w.samples) == 0 {
		w.samples = nil // release the array
	}
}

func (w *LagWatch) matters(s Sample) bool {
	return s.Position.Compare(w.floor) > 0 && s.Position != w.opening &&
		slices.ContainsFunc(w.voters, func(v watchedVoter) bool { return v.lacks(s) })
}

func (v watchedVoter) lacks(s Sample) bool { return !v.caughtUp && v.known.Compare(s.Position) < 0 }
