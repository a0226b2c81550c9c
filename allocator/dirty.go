package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Dirty ranges
//
// A range is dirty if it has changed, or if the node of one of its replicas has changed. A pass classifies each dirty
// range: it puts the range into the work queue (bucket) of the first goal that wants to change it.
//
// The failure of a zone can make 300,000 ranges dirty at once. So a pass classifies at most MaxClassifiedPerPass
// ranges, and leaves the rest to later passes (Unprocessed). Meanwhile, goals serve the ranges that are already
// classified, and balancing waits (nodesDirty). Only after a change of the policy does one pass classify all ranges.
//
// Marking a node as dirty takes constant time: it only resets a cursor, node.classified, into the node's list of
// ranges. Passes advance the cursor, and the list may change between them.

// classifyCost is the work of classifying one range, in the unit of pass.visits: node comparisons.
const classifyCost = 15

// dirtySet tracks the ranges that still have to be classified.
type dirtySet struct {
	allDirty   bool   // the next pass must classify all ranges
	dirty      []row  // ranges for which Put or End was called
	dirtyNodes []slot // nodes that have changed
	recheck    struct {
		next, end row // the rows [next, end) are classified again, because a new node may suit them better
	}
}

func (s *Snapshot) markDirty(at row) {
	if e := &s.entries[at]; e.flags&isDirty == 0 {
		e.flags |= isDirty
		s.dirty = append(s.dirty, at)
	}
}

// markNodeDirty schedules all ranges of the node for classification.
func (s *Snapshot) markNodeDirty(at slot) {
	n := &s.nodes[at]
	n.classified = 0
	if !n.dirty {
		n.dirty = true
		s.dirtyNodes = append(s.dirtyNodes, at)
	}
}

// removeHeld removes the element at index hole from the node's list of ranges, by moving the last element there. If
// that moves a range behind the cursor of classifyNodes, the range is marked as dirty, so that it is not skipped.
func (s *Snapshot) removeHeld(from slot, hole int32) {
	n := &s.nodes[from]
	last := int32(len(n.held) - 1)
	moved := n.held[last]
	n.held[hole] = moved
	n.held = n.held[:last]
	for j := range s.entries[moved].numReplicas {
		if x := &s.entries[moved].replicas[j]; x.node == from && x.heldIndex == last {
			x.heldIndex = hole
		}
	}
	if n.dirty && hole < n.classified && last >= n.classified {
		s.markDirty(moved)
	}
	n.classified = min(n.classified, last)
}

// Unprocessed returns the number of ranges that still have to be classified. A range may count twice.
func (s *Snapshot) Unprocessed() int {
	if s.allDirty {
		return s.Len()
	}
	n := len(s.dirty) + int(s.recheck.end-s.recheck.next)
	for _, at := range s.dirtyNodes {
		n += len(s.nodes[at].held) - int(s.nodes[at].classified)
	}
	return n
}

// nodesDirty reports whether a changed or new node may concern ranges that are not classified yet.
func (s *Snapshot) nodesDirty() bool { return len(s.dirtyNodes) > 0 || s.recheck.next < s.recheck.end }

// classifyDirty classifies as many dirty ranges as one pass may.
func (p *pass) classifyDirty() {
	s := p.snap
	s.recheckIfVotersChanged()
	if s.allDirty {
		for i := range s.entries {
			p.classifyAndClear(row(i))
		}
		for _, at := range s.dirtyNodes {
			s.nodes[at].dirty = false
		}
		s.dirtySet = dirtySet{dirty: s.dirty[:0], dirtyNodes: s.dirtyNodes[:0]}
		return
	}
	budget := s.effort.classifications
	budget -= p.classifyNodes(max(1, budget/2)) // only half, so that dirty nodes do not starve dirty ranges
	budget -= p.classifyRanges(budget)
	budget -= p.classifyNodes(budget)
	budget -= p.classifyRechecks(max(budget, s.effort.classifications/8, 1))
	p.visits += classifyCost * (s.effort.classifications - budget)
}

func (p *pass) classifyAndClear(at row) {
	p.snap.entries[at].flags &^= isDirty
	p.classify(at)
}

func (p *pass) classifyRanges(limit int) (n int) {
	s := p.snap
	for n = 0; n < min(limit, len(s.dirty)); n++ {
		p.classifyAndClear(s.dirty[n])
	}
	s.dirty = slices.Delete(s.dirty, 0, n)
	return n
}

func (p *pass) classifyNodes(limit int) (n int) {
	s := p.snap
	done := 0
	for _, at := range s.dirtyNodes {
		x := &s.nodes[at]
		for ; n < limit && int(x.classified) < len(x.held); n++ {
			p.classify(x.held[x.classified])
			x.classified++
		}
		if int(x.classified) < len(x.held) {
			break
		}
		x.dirty = false
		done++
	}
	s.dirtyNodes = slices.Delete(s.dirtyNodes, 0, done)
	return n
}

func (p *pass) classifyRechecks(limit int) (n int) {
	for r := &p.snap.recheck; n < limit && r.next < r.end; n++ {
		p.classify(r.next)
		r.next++
	}
	return n
}

// bucketFor returns the bucket in which a range waits for a goal. Repairs are ordered by their verdict: a range that
// lacks several working copies shares the buckets of GoalQuorum, and one that survives no further loss is urgent.
func (s *Snapshot) bucketFor(v *view, g Goal) uint8 {
	urgent := v.entry.keyspace <= base.KeyspaceSys || v.caughtUp.size <= quorum(v.voters.size)
	if g != GoalReplace {
		return bucketOf(g, urgent)
	}
	r := s.redundancy(v)
	if r.wanted-r.working >= 2 {
		g = GoalQuorum
	}
	return bucketOf(g, urgent || r.survives.Rank <= survivesNothing.Rank)
}

// classify puts the range into the bucket of the first goal that wants to change it.
func (p *pass) classify(at row) {
	s := p.snap
	e := &s.entries[at]
	if e.flags&inUse == 0 || e.flags&isInFlight != 0 {
		return
	}
	var v view
	s.fillView(at, &v)
	if v.extra.busy != "" {
		s.dequeue(at)
		return
	}
	for i := range p.goals {
		if v.steady && p.goals[i].goal < GoalFactor {
			continue
		}
		if p.goals[i].wants(s, &v) {
			s.enqueue(at, s.bucketFor(&v, p.goals[i].goal))
			e.flags &^= isMovable
			return
		}
	}
	s.dequeue(at)
	wasMovable := e.flags&isMovable != 0
	e.flags &^= isMovable
	if v.steady {
		e.flags |= isMovable
	}
	if v.steady && !wasMovable {
		s.retryNodesOf(&v)
	}
}
