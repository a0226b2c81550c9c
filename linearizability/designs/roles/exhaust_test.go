package roles

import (
	"hash/maphash"
	"math/rand/v2"
	"slices"
	"strings"
	"unsafe"
)

// small are the configurations of two copies and a witness whose states can all be visited. Each omits some steps.
var small = []struct {
	name string
	bounds
	skip string
}{
	{"set", bounds{terms: 1, generations: 7, records: 2}, "resize, change role, restart storage, step down"},
	{"roles", bounds{terms: 1, generations: 6, records: 1}, "resize, restart storage, step down"},
	{"lease", bounds{terms: 2, generations: 3, leases: true}, "resize, change role, restart storage, transfer"},
	{"removal", bounds{terms: 2, generations: 4, records: 1}, "change role, restart storage, step down, campaign"},
	{"failover", bounds{terms: 2, generations: 3, records: 1, disks: 1},
		"resize, change role, restart storage, step down, transfer"},
}

// exhaust visits all states within the bounds, with all steps wild. It remembers them by a hash of 64 bits.
func exhaust(b bounds, skip string) (states int, violation string) {
	b.copies, b.minCopies = 2, 1
	w := start(b)
	w.wild, w.reshape = true, true
	seed, seen, stack := maphash.MakeSeed(), map[uint64]struct{}{}, []state{w.state}
	size := unsafe.Offsetof(w.state.r) + uintptr(w.n)*unsafe.Sizeof(replica{})
	active := slices.DeleteFunc(slices.Clone(steps), func(s step) bool { return strings.Contains(skip, s.name) })
	for len(stack) > 0 && w.violation == "" {
		from := stack[len(stack)-1]
		stack, w.state = stack[:len(stack)-1], from
		for _, s := range active {
			for i := range int(from.n) {
				for arg := range s.arg(w) {
					if !s.do(w, i, arg) {
						continue
					}
					h := maphash.Bytes(seed, unsafe.Slice((*byte)(unsafe.Pointer(&w.state)), size))
					if _, ok := seen[h]; !ok {
						seen[h], stack = struct{}{}, append(stack, w.state)
						w.check()
						if w.exposed != 0 && w.violation == "" {
							r := &run{world: new(*w), rand: rand.New(rand.NewPCG(h, 1))}
							r.terms, r.generations = 120, 120
							r.exploit()
							w.violation = r.violation
						}
					}
					w.state = from
				}
			}
		}
	}
	return len(seen), w.violation
}
