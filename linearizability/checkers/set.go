package checkers

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Set compares reads of a whole set with the additions. An element must be present if its addition was acknowledged
// before the read started. It must be absent if its addition failed, or started after the read ended. For serializable
// reads, which may be stale, only the second rule applies.
func Set(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "set",
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			adds := map[string]*linearizability.Op{}
			for _, op := range h.Ops {
				if p, ok := op.Request.(*pb.PutRequest); ok {
					adds[string(p.Key)] = op
				}
			}
			add := func(what string, ops ...*linearizability.Op) {
				found = append(found, linearizability.Violation{Checker: "set", What: what, Ops: ops})
			}
			f := gather(h, prefix)
			for _, s := range f.reads {
				present := map[string]bool{}
				for _, kv := range s.kvs {
					key := string(kv.Key)
					present[key] = true
					switch a := adds[key]; {
					case a == nil:
						add(fmt.Sprintf("%q is in the set, but was never added", key), s.op)
					case a.Outcome == linearizability.Failed:
						add(fmt.Sprintf("%q is in the set, but its addition failed", key), a, s.op)
					case a.Invoked > s.op.Returned:
						add(fmt.Sprintf("%q is in the set before its addition started", key), a, s.op)
					}
				}
				if !s.mustBeCurrent || !s.complete {
					continue
				}
				for key, a := range adds {
					if s.contains(key) && a.Outcome == linearizability.OK &&
						a.Returned < s.op.Invoked && !present[key] {
						add(fmt.Sprintf("%q is missing from the set after its addition was acknowledged", key), a, s.op)
					}
				}
			}
			sortFindings(found)
			return found
		},
	}
}
