package watchhub

import "github.com/cairndb/cairn/internal/base"

// index finds the parts of a source that contain a key. Parts of a single key are in a map; the others are in an
// interval tree, a treap by start and end whose nodes know the highest end below them. Parts with the same bounds share
// an entry, so a key with thousands of watches costs one lookup. A lookup takes O(log n + matches) and returns the
// parts in the order of their bounds.
type index struct {
	keys map[string]*part
	root *part
	rand *base.Rand
}

func newIndex() index { return index{keys: map[string]*part{}, rand: base.NewRand(1)} }

// oneKey reports whether [start, end) is a single key.
func oneKey(start, end string) bool {
	return len(end) == len(start)+1 && end[len(start)] == 0 && end[:len(start)] == start
}

// before reports whether the key is below end. An empty end is unbounded.
func before[K string | []byte](key K, end string) bool { return end == "" || string(key) < end }

// endsBefore reports whether a is a lower end than b.
func endsBefore(a, b string) bool { return a != "" && (b == "" || a < b) }

// add inserts a part. If other parts have the same bounds, the oldest stays at the head of their chain, because
// liveCursor takes the first match as the live cursor.
func (x *index) add(p *part) {
	p.nextSameBounds, p.left, p.right, p.highest = nil, nil, nil, nil
	if oneKey(p.start, p.end) {
		if at := x.keys[p.start]; at != nil {
			p.nextSameBounds, at.nextSameBounds = at.nextSameBounds, p
		} else {
			x.keys[p.start] = p
		}
		return
	}
	if at := x.root.find(p.start, p.end); at != nil {
		p.nextSameBounds, at.nextSameBounds = at.nextSameBounds, p
		return
	}
	p.priority = x.rand.Uint64()
	x.root = x.root.insert(p)
}

func (x *index) remove(p *part) {
	if oneKey(p.start, p.end) {
		if first := without(x.keys[p.start], p); first != nil {
			x.keys[p.start] = first
		} else {
			delete(x.keys, p.start)
		}
		return
	}
	at := x.root.find(p.start, p.end)
	first := without(at, p)
	if first != at { // the node itself is removed; the next part with the same bounds replaces it, if any
		x.root = x.root.delete(p)
		if first != nil {
			first.left, first.right, first.priority = nil, nil, p.priority
			x.root = x.root.insert(first)
		}
	}
}

// without removes p from a chain and returns the new head.
func without(first, p *part) *part {
	if first == p {
		return p.nextSameBounds
	}
	for q := first; q != nil; q = q.nextSameBounds {
		if q.nextSameBounds == p {
			q.nextSameBounds = p.nextSameBounds
			break
		}
	}
	return first
}

// first returns the first part with these bounds. The others are linked by nextSameBounds.
func (x *index) first(start, end string) *part {
	if oneKey(start, end) {
		return x.keys[start]
	}
	return x.root.find(start, end)
}

// match calls f for each part that contains the key.
func (x *index) match(key []byte, f func(*part)) {
	for p := x.keys[string(key)]; p != nil; p = p.nextSameBounds {
		f(p)
	}
	x.root.match(key, f)
}

// cmpBounds orders by start, and then by end.
func cmpBounds(aStart, aEnd, bStart, bEnd string) int {
	switch {
	case aStart < bStart:
		return -1
	case aStart > bStart:
		return 1
	case aEnd == bEnd:
		return 0
	case endsBefore(aEnd, bEnd):
		return -1
	}
	return 1
}

func (n *part) find(start, end string) *part {
	for n != nil {
		switch c := cmpBounds(start, end, n.start, n.end); {
		case c == 0:
			return n
		case c < 0:
			n = n.left
		default:
			n = n.right
		}
	}
	return nil
}

func (n *part) match(key []byte, f func(*part)) {
	if n == nil || !before(key, n.highest.end) {
		return
	}
	n.left.match(key, f)
	if string(key) < n.start {
		return
	}
	if before(key, n.end) {
		for q := n; q != nil; q = q.nextSameBounds {
			f(q)
		}
	}
	n.right.match(key, f)
}

// updateHighest recomputes n.highest, the part with the highest end in the subtree of n.
func (n *part) updateHighest() *part {
	n.highest = n
	for _, m := range [2]*part{n.left, n.right} {
		if m != nil && endsBefore(n.highest.end, m.highest.end) {
			n.highest = m.highest
		}
	}
	return n
}

func (n *part) insert(p *part) *part {
	switch {
	case n == nil:
		return p.updateHighest()
	case p.priority > n.priority:
		p.left, p.right = n.split(p.start, p.end)
		return p.updateHighest()
	case cmpBounds(p.start, p.end, n.start, n.end) < 0:
		n.left = n.left.insert(p)
	default:
		n.right = n.right.insert(p)
	}
	return n.updateHighest()
}

// split splits a tree at bounds that it does not contain.
func (n *part) split(start, end string) (lower, higher *part) {
	if n == nil {
		return nil, nil
	}
	if cmpBounds(start, end, n.start, n.end) < 0 {
		lower, n.left = n.left.split(start, end)
		return lower, n.updateHighest()
	}
	n.right, higher = n.right.split(start, end)
	return n.updateHighest(), higher
}

func (n *part) delete(p *part) *part {
	switch {
	case n == p:
		return join(n.left, n.right)
	case cmpBounds(p.start, p.end, n.start, n.end) < 0:
		n.left = n.left.delete(p)
	default:
		n.right = n.right.delete(p)
	}
	return n.updateHighest()
}

// join merges two trees. All bounds in lower come before those in higher.
func join(lower, higher *part) *part {
	switch {
	case lower == nil:
		return higher
	case higher == nil:
		return lower
	case lower.priority > higher.priority:
		lower.right = join(lower.right, higher)
		return lower.updateHighest()
	}
	higher.left = join(lower, higher.left)
	return higher.updateHighest()
}
