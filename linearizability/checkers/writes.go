package checkers

import (
	"fmt"

	"github.com/cairndb/cairn/linearizability"
)

// PhantomWrites finds values that were never written, values of failed writes, and values with another revision than
// that of their write. Each write must have a unique value.
func PhantomWrites(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "phantom writes",
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			f := gather(h, prefix)
			add := func(what string, ops ...*linearizability.Op) {
				found = append(found, linearizability.Violation{Checker: "phantom writes", What: what, Ops: ops})
			}
			certain := map[[2]string][]write{}
			for _, w := range f.writes {
				if !w.deleted {
					certain[[2]string{w.key, w.value}] = append(certain[[2]string{w.key, w.value}], w)
				}
			}
			for _, s := range f.reads {
				for _, kv := range s.kvs {
					key, value := string(kv.Key), string(kv.Value)
					ws, known := certain[[2]string{key, value}]
					switch {
					case known && !hasRevision(ws, kv.ModRevision) && !containsValue(f.possible[key], value):
						add(fmt.Sprintf("%q of %q was written at revision %d, but read with revision %d",
							value, key, ws[0].rev, kv.ModRevision), ws[0].op, s.op)
					case !known && containsValue(f.failed[key], value) && !containsValue(f.possible[key], value):
						add(fmt.Sprintf("%q of %q is read, but its write failed", value, key),
							f.failed[key][0].op, s.op)
					case !known && !containsValue(f.possible[key], value):
						add(fmt.Sprintf("%q of %q is read, but no client wrote it", value, key), s.op)
					case kv.ModRevision > s.rev:
						add(fmt.Sprintf("%q with revision %d is read in the state of revision %d",
							key, kv.ModRevision, s.rev), s.op)
					}
				}
			}
			return found
		},
	}
}

func hasRevision(ws []write, rev int64) bool {
	for _, w := range ws {
		if w.rev == rev {
			return true
		}
	}
	return false
}

func containsValue(ws []write, value string) bool {
	for _, w := range ws {
		if !w.deleted && w.value == value {
			return true
		}
	}
	return false
}

// LostWrites finds acknowledged writes that are missing in a read at the same or a later revision, although no other
// write can have replaced them.
func LostWrites(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "lost writes",
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			f := gather(h, prefix)
			for _, s := range f.reads {
				if !s.complete {
					continue
				}
				shown := map[string]int64{}
				for _, kv := range s.kvs {
					shown[string(kv.Key)] = kv.ModRevision
				}
				check := func(key string) {
					w, ok := f.latestWrite(key, s.rev)
					if !ok {
						return
					}
					mod, present := shown[key]
					switch {
					case present && mod >= w.rev, !present && w.deleted:
					case !present && (mayDelete(f.possible[key], s.op) || f.spanMayBeDeleted(key, w.rev, &s)),
						present && w.deleted && mayPut(f.possible[key], s.op):
					default:
						what := fmt.Sprintf("a read at revision %d misses the write of %q at revision %d",
							s.rev, key, w.rev)
						if present {
							what += fmt.Sprintf(", and returns the older value of revision %d", mod)
						}
						found = append(found, linearizability.Violation{
							Checker: "lost writes",
							What:    what,
							Ops:     []*linearizability.Op{w.op, s.op},
						})
					}
				}
				if s.end == "" {
					check(s.key)
					continue
				}
				for key := range f.byKey { // the map order is irrelevant: findings are sorted
					if s.contains(key) {
						check(key)
					}
				}
			}
			sortFindings(found)
			return found
		},
	}
}

// mayDelete reports whether a deletion with an unknown outcome, which started before the read ended, may have deleted
// the key.
func mayDelete(ws []write, read *linearizability.Op) bool {
	for _, w := range ws {
		if w.deleted && w.op.Invoked < read.Returned {
			return true
		}
	}
	return false
}

// spanMayBeDeleted reports whether a span that contains key may have been deleted after the given revision, and before
// the read s.
func (f *facts) spanMayBeDeleted(key string, after int64, s *readResult) bool {
	for _, d := range f.spans {
		if key >= d.key && key < d.end && d.op.Invoked < s.op.Returned &&
			(d.rev == 0 || d.rev > after && d.rev <= s.rev) {
			return true
		}
	}
	return false
}

func mayPut(ws []write, read *linearizability.Op) bool {
	for _, w := range ws {
		if !w.deleted && w.op.Invoked < read.Returned {
			return true
		}
	}
	return false
}
