package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Dirty ranges. A range that changed, or lies on a node that changed, is classified: it goes into the bucket of the
// first goal that needs something for it. A failed zone changes a third of a million ranges at once, so one pass
// classifies at most PlanSorts of them, and later passes take the rest (Unprocessed). Goals work on what is classified
// already; balancing waits (nodesDirty). Marking a node costs nothing: its list of ranges is walked from the first to
// the last while it continues to change. Only a new policy classifies everything at once.

// visitSort is the cost of classifying a range, in compared nodes.
const visitSort = 15

// dirtySet is what is not classified yet.
type dirtySet struct {
	allDirty   bool   // everything, in the next pass
	dirty      []row  // ranges that were put, or whose decision ended
	dirtyNodes []slot // nodes that changed: their ranges from node.sorted on
	recheck    struct {
		next, end row // ranges that a new node may be a better place for
	}
}

func (s *Snapshot) markDirty(at row) {
	if e := &s.entries[at]; e.flags&isDirty == 0 {
		e.flags |= isDirty
		s.dirty = append(s.dirty, at)
	}
}

// markNodeDirty has the node's ranges classified again.
func (s *Snapshot) markNodeDirty(at slot) {
	n := &s.nodes[at]
	if n.sorted = 0; !n.dirty {
		n.dirty = true
		s.dirtyNodes = append(s.dirtyNodes, at)
	}
}

// unlist removes an element from the node's list by moving the last one into its place. If classifyNodes is between the
// two, it would miss the moved range, so that range is marked.
func (s *Snapshot) unlist(from slot, hole int32) {
	n := &s.nodes[from]
	last := int32(len(n.held) - 1)
	moved := n.held[last]
	n.held[hole] = moved
	n.held = n.held[:last]
	for j := range s.entries[moved].n {
		if x := &s.entries[moved].replicas[j]; x.node == from && x.at == last {
			x.at = hole
		}
	}
	if n.dirty && hole < n.sorted && last >= n.sorted {
		s.markDirty(moved)
	}
	n.sorted = min(n.sorted, last)
}

// Unprocessed returns the number of ranges that still have to be classified. A range may count twice.
func (s *Snapshot) Unprocessed() int {
	if s.allDirty {
		return s.Len()
	}
	n := len(s.dirty) + int(s.recheck.end-s.recheck.next)
	for _, at := range s.dirtyNodes {
		n += len(s.nodes[at].held) - int(s.nodes[at].sorted)
	}
	return n
}

// nodesDirty reports whether a changed or new node may concern ranges that are not classified yet.
func (s *Snapshot) nodesDirty() bool { return len(s.dirtyNodes) > 0 || s.recheck.next < s.recheck.end }

// classifyDirty classifies as many dirty ranges as one pass may.
func (p *pass) classifyDirty() {
	s := p.s
	if s.allDirty {
		for i := range s.entries {
			p.clean(row(i))
		}
		for _, at := range s.dirtyNodes {
			s.nodes[at].dirty = false
		}
		s.dirtySet = dirtySet{dirty: s.dirty[:0], dirtyNodes: s.dirtyNodes[:0]}
		return
	}
	left := s.effort.sorts
	left -= p.classifyNodes(max(1, left/2)) // so that neither kind starves the other
	left -= p.classifyRanges(left)
	left -= p.classifyNodes(left)
	left -= p.classifyRechecks(max(left, s.effort.sorts/8, 1))
	p.visits += visitSort * (s.effort.sorts - left)
}

func (p *pass) clean(at row) {
	p.s.entries[at].flags &^= isDirty
	p.classify(at)
}

func (p *pass) classifyRanges(most int) (n int) {
	s := p.s
	for n = 0; n < min(most, len(s.dirty)); n++ {
		p.clean(s.dirty[n])
	}
	s.dirty = slices.Delete(s.dirty, 0, n)
	return n
}

func (p *pass) classifyNodes(most int) (n int) {
	s := p.s
	done := 0
	for _, at := range s.dirtyNodes {
		x := &s.nodes[at]
		for ; n < most && int(x.sorted) < len(x.held); n++ {
			p.classify(x.held[x.sorted])
			x.sorted++
		}
		if int(x.sorted) < len(x.held) {
			break
		}
		x.dirty = false
		done++
	}
	s.dirtyNodes = slices.Delete(s.dirtyNodes, 0, done)
	return n
}

func (p *pass) classifyRechecks(most int) (n int) {
	for r := &p.s.recheck; n < most && r.next < r.end; n++ {
		p.classify(r.next)
		r.next++
	}
	return n
}

// classify puts the range into the bucket of the first goal that needs something for it.
func (p *pass) classify(at row) {
	s := p.s
	e := &s.entries[at]
	if e.flags&inUse == 0 || e.flags&isInFlight != 0 {
		return
	}
	var v view
	s.fillView(at, &v)
	if v.x.busy != "" {
		s.unpend(at)
		return
	}
	for i := range p.goals {
		if v.steady && p.goals[i].goal < GoalFactor {
			continue
		}
		if p.goals[i].wants(s, &v) {
			urgent := e.keyspace <= base.KeyspaceSys || v.caughtUp.n <= quorum(v.voters.n)
			s.pend(at, bucketOf(p.goals[i].goal, urgent))
			e.flags &^= isMovable
			return
		}
	}
	s.unpend(at)
	was := e.flags&isMovable != 0
	if e.flags &^= isMovable; v.steady {
		e.flags |= isMovable
	}
	if v.steady && !was {
		s.retryNodesOf(&v)
	}
}
