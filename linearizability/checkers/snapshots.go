package checkers

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Snapshots checks a history of multi-key reads and of puts. The history must not contain deletions.
//   - The operations are strictly serializable: in some order, consistent with real time, each read returns the
//     latest writes of all its keys. Revisions order the writes of each key, so all dependencies are known, and an
//     order exists if they have no cycle.
//   - Reads at the same revision return the same result, including the read whose response had that revision. So all
//     pages are consistent.
//   - The revisions of a key never decrease, and a successful comparison refers to the previous write.
//
// It takes O(n log n), times the number of keys in a read.
func Snapshots(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "snapshots",
		Check: func(h *linearizability.History) []linearizability.Violation {
			s := &snapshots{facts: gather(h, prefix), graph: newGraph(), versions: map[string][]write{}}
			s.addWrites()
			s.checkComparisons()
			s.addReads()
			s.checkKnownRevisions(h)
			s.found = append(s.found, revisionsPerKey(h, prefix)...)
			if cycle := s.graph.findCycle(); cycle != nil {
				s.add(cycle.String(), cycle.ops...)
			}
			return s.found
		},
	}
}

type snapshots struct {
	facts    *facts
	graph    *graph
	versions map[string][]write // by key and revision: certain writes, and possible writes whose effect was seen
	found    []linearizability.Violation
}

func (s *snapshots) add(what string, ops ...*linearizability.Op) {
	s.found = append(s.found, linearizability.Violation{Checker: "snapshots", What: what, Ops: ops})
}

// addWrites orders the writes of each key by revision.
func (s *snapshots) addWrites() {
	known := map[revisionKey]bool{}
	for key, ws := range s.facts.byKey {
		s.versions[key] = slices.Clone(ws)
		for _, w := range ws {
			known[revisionKey{w.rev, key}] = true
		}
	}
	for i := range s.facts.reads {
		for _, kv := range s.facts.reads[i].kvs {
			key := string(kv.Key)
			if at := (revisionKey{kv.ModRevision, key}); known[at] {
				continue
			} else {
				known[at] = true
			}
			for _, w := range s.facts.possible[key] {
				if w.value == string(kv.Value) {
					w.rev = kv.ModRevision
					s.versions[key] = append(s.versions[key], w)
					break
				}
			}
		}
	}
	for _, key := range slices.Sorted(maps.Keys(s.versions)) {
		ws := s.versions[key]
		slices.SortStableFunc(ws, func(a, b write) int { return cmp.Compare(a.rev, b.rev) })
		for i := 1; i < len(ws); i++ {
			s.graph.addEdge(ws[i-1].op, ws[i].op, fmt.Sprintf("which overwrites its %q", key))
		}
	}
}

// checkComparisons checks that a successful comparison of a key's revision refers to the previous write. If the
// transaction does not write that key, the comparison counts as a read.
func (s *snapshots) checkComparisons() {
	for _, key := range slices.Sorted(maps.Keys(s.versions)) {
		before := write{}
		for _, w := range s.versions[key] {
			switch t, ok := w.op.Request.(*pb.TxnRequest); {
			case !ok || len(t.Compare) != 1 || t.Compare[0].Target != pb.Compare_MOD:
			case string(t.Compare[0].Key) != key:
				s.addDependencies(w.op, string(t.Compare[0].Key), t.Compare[0].GetModRevision())
			case t.Compare[0].GetModRevision() != before.rev:
				ops := []*linearizability.Op{w.op}
				if before.op != nil {
					ops = []*linearizability.Op{before.op, w.op}
				}
				s.add(fmt.Sprintf(
					"%q was written at revision %d under the condition that its revision is %d, but it was %d",
					key, w.rev, t.Compare[0].GetModRevision(), before.rev), ops...)
			}
			before = w
		}
	}
}

// keyVersion is the mod revision of a key in a read.
type keyVersion struct {
	mod int64
	op  *linearizability.Op
}

type revisionKey struct {
	rev int64
	key string
}

// addReads orders each read after the writes that it has seen, and before those that it has missed, and compares reads
// at the same revision. A read at an older revision, such as a later page, is ordered as a part of the read that first
// returned that revision.
func (s *snapshots) addReads() {
	versionsRead := map[revisionKey]keyVersion{}
	currentReads := map[int64][]*readResult{}
	for i := range s.facts.reads {
		x := &s.facts.reads[i]
		origin := x.op
		switch {
		case x.mustBeCurrent:
			currentReads[x.rev] = append(currentReads[x.rev], x)
			s.graph.node(x.op)
		default:
			origin = nil
			for _, b := range currentReads[x.rev] {
				if b.contains(x.key) && (x.end == "" || b.end == x.end || b.contains(x.end) || b.end == "\x00") {
					origin = b.op
					break
				}
			}
		}
		if r, ok := x.op.Request.(*pb.RangeRequest); ok && !x.complete && int64(len(x.kvs)) != r.Limit {
			s.add(fmt.Sprintf("a page with a limit of %d keys has %d, although more follow", r.Limit, len(x.kvs)), x.op)
		}
		covered := s.shownVersions(x)
		for _, key := range sortedNames(covered) {
			mod := covered[key]
			earlier, readBefore := versionsRead[revisionKey{x.rev, key}]
			if readBefore && earlier.mod != mod {
				s.add(fmt.Sprintf("at revision %d, %q is read with revision %d and with revision %d",
					x.rev, key, earlier.mod, mod), earlier.op, x.op)
			}
			versionsRead[revisionKey{x.rev, key}] = (keyVersion{mod, x.op})
			if origin != nil {
				s.addDependencies(origin, key, mod)
			}
		}
	}
}

// shownVersions returns the mod revision that a read shows for each key that it covers. A key that was written at some
// time, but is missing from the read, has revision 0.
func (s *snapshots) shownVersions(x *readResult) map[string]int64 {
	out := map[string]int64{}
	for key := range s.versions {
		if x.contains(key) && (x.complete || len(x.kvs) > 0 && key <= string(x.kvs[len(x.kvs)-1].Key)) {
			out[key] = 0
		}
	}
	for _, kv := range x.kvs {
		out[string(kv.Key)] = kv.ModRevision
	}
	return out
}

// addDependencies orders a read after the write of a key that it has seen, and before the next write.
func (s *snapshots) addDependencies(op *linearizability.Op, key string, mod int64) {
	ws := s.versions[key]
	i := sort.Search(len(ws), func(i int) bool { return ws[i].rev > mod })
	if mod > 0 {
		if i == 0 || ws[i-1].rev != mod {
			return // the write is unknown: PhantomWrites reports it
		}
		s.graph.addEdge(ws[i-1].op, op, fmt.Sprintf("which has seen its %q", key))
	}
	if i < len(ws) {
		s.graph.addEdge(op, ws[i].op, fmt.Sprintf("whose %q it missed", key))
	}
}

// checkKnownRevisions checks that no read was rejected with "future revision". The workload reads only at revisions
// that an earlier response has returned.
func (s *snapshots) checkKnownRevisions(h *linearizability.History) {
	for _, op := range h.Ops {
		if r, ok := op.Request.(*pb.RangeRequest); ok && r.Revision > 0 && op.Outcome == linearizability.Failed &&
			strings.Contains(op.Err, "future revision") {
			s.add(fmt.Sprintf("known revision %d was rejected as a future revision", r.Revision), op)
		}
	}
}

// revisionsPerKey compares the revisions of each key's operations with real time. The revisions must never decrease. A
// multi-range read counts for every key in its span, so later operations on those keys must have at least the read's
// revision. Reads at older revisions are skipped.
func revisionsPerKey(h *linearizability.History, prefix string) (found []linearizability.Violation) {
	byKey := map[string]*linearizability.History{}
	for _, op := range h.Ops {
		if key := firstKey(op.Request); strings.HasPrefix(key, prefix) {
			byKey[key] = &linearizability.History{}
		}
	}
	for _, op := range h.Ops {
		x := readResult{key: firstKey(op.Request)}
		if r, ok := op.Request.(*pb.RangeRequest); ok {
			x.end = string(r.RangeEnd)
			if r.Revision > 0 {
				continue
			}
		}
		for key, keyHistory := range byKey {
			if x.contains(key) {
				keyHistory.Ops = append(keyHistory.Ops, op)
			}
		}
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		found = append(found, revisions(byKey[key])...)
	}
	return found
}
