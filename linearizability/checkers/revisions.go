package checkers

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Revisions compares the revisions of a workload's keys, all in one range, with real time, in O(n log n). Every write
// must have its own revision. If operation B starts after A has ended, then revision(B) >= revision(A), and the
// inequality is strict if B writes. This is the strongest of the fast checks: it finds reads from a lagging replica or
// a deposed leader, whatever they returned. Serializable reads may be stale, and are skipped.
func Revisions(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "revisions",
		Check: func(h *linearizability.History) []linearizability.Violation {
			filtered := &linearizability.History{}
			for _, op := range h.Ops {
				if strings.HasPrefix(firstKey(op.Request), prefix) {
					filtered.Ops = append(filtered.Ops, op)
				}
			}
			return revisions(filtered)
		},
	}
}

// RevisionsMultiRange is Revisions for a keyspace with many ranges. Each operation must touch one key or one group.
// Only revisions of the same key or group are ordered.
func RevisionsMultiRange(prefix string, perKey bool) linearizability.Checker {
	return linearizability.Checker{
		Name: "revisions",
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			byKey := map[string]*linearizability.History{}
			for _, op := range h.Ops {
				key := firstKey(op.Request)
				if key == "" || !strings.HasPrefix(key, prefix) {
					continue // requests without a key belong to no range
				}
				if i := strings.LastIndexByte(key, '/'); !perKey && i >= 0 {
					key = key[:i]
				}
				if byKey[key] == nil {
					byKey[key] = &linearizability.History{}
				}
				byKey[key].Ops = append(byKey[key].Ops, op)
			}
			for _, key := range slices.Sorted(maps.Keys(byKey)) {
				found = append(found, revisions(byKey[key])...)
			}
			return found
		},
	}
}

func revisions(h *linearizability.History) (found []linearizability.Violation) {
	var ops []*linearizability.Op
	for _, op := range h.Ops {
		if r, ok := op.Request.(*pb.RangeRequest); op.Outcome == linearizability.OK &&
			(!ok || !r.Serializable) && revisionOf(op) > 0 {
			ops = append(ops, op)
		}
	}
	add := func(what string, a, b *linearizability.Op) {
		found = append(found, linearizability.Violation{
			Checker: "revisions",
			What:    what,
			Ops:     []*linearizability.Op{a, b},
		})
	}
	writers := map[int64]*linearizability.Op{}
	for _, op := range ops {
		if !createdRevision(op) {
			continue
		}
		rev := revisionOf(op)
		if other, ok := writers[rev]; ok {
			add(fmt.Sprintf("two writes have revision %d", rev), other, op)
		}
		writers[rev] = op
	}
	returned := slices.Clone(ops)
	slices.SortFunc(returned, func(a, b *linearizability.Op) int { return cmp.Compare(a.Returned, b.Returned) })
	slices.SortFunc(ops, func(a, b *linearizability.Op) int { return cmp.Compare(a.Invoked, b.Invoked) })
	var newest *linearizability.Op // the completed operation with the highest revision
	i := 0
	for _, op := range ops {
		for ; i < len(returned) && returned[i].Returned < op.Invoked; i++ {
			if newest == nil || revisionOf(returned[i]) > revisionOf(newest) {
				newest = returned[i]
			}
		}
		if newest == nil {
			continue
		}
		switch earlierRev, rev := revisionOf(newest), revisionOf(op); {
		case rev < earlierRev:
			add(fmt.Sprintf("response at revision %d, although a response at revision %d preceded the request",
				rev, earlierRev), newest, op)
		case rev == earlierRev && createdRevision(op):
			add(fmt.Sprintf("write at revision %d, although a response at that revision preceded the request", rev),
				newest, op)
		}
	}
	return found
}
