package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// set is a small set of nodes, each with the kind of its replica.
type set struct {
	size  int
	slots [base.MaxReplicas]slot
	kinds [base.MaxReplicas]Kind
}

func (s *set) slice() []slot { return s.slots[:s.size] }

func (s *set) add(n slot) { s.addAs(n, Copy) }

func (s *set) addAs(n slot, k Kind) {
	assert.That(s.size < len(s.slots), "more than %d nodes of one range", len(s.slots))
	s.slots[s.size], s.kinds[s.size] = n, k
	s.size++
}

func (s *set) has(n slot) bool { return slices.Contains(s.slots[:s.size], n) }

// kindOf returns the kind of a node's replica, or Copy if the node is not in the set.
func (s *set) kindOf(n slot) Kind {
	if i := slices.Index(s.slice(), n); i >= 0 {
		return s.kinds[i]
	}
	return Copy
}

// ofKind returns the nodes whose replica has the given kind.
func (s *set) ofKind(k Kind) (r set) {
	for i, n := range s.slice() {
		if s.kinds[i] == k {
			r.addAs(n, k)
		}
	}
	return r
}

func (s set) without(n slot) (r set) {
	for i, m := range s.slice() {
		if m != n {
			r.addAs(m, s.kinds[i])
		}
	}
	return r
}

func (s set) with(n slot) set { return s.withAs(n, Copy) }

func (s set) withAs(n slot, k Kind) set {
	s.addAs(n, k)
	return s
}

// moved returns the set after a replica has moved to another node. The replica keeps its kind.
func (s *set) moved(from, to slot) set { return s.without(from).withAs(to, s.kindOf(from)) }
