package checkers

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/linearizability"
)

// linearTimeout limits porcupine's search in one partition, which usually takes milliseconds.
const linearTimeout = 30 * time.Second

// Linearizable searches for an order of a workload's operations that explains all responses and their revisions, with
// porcupine. If perKey is set, each operation must touch one key, and each key is a partition. Otherwise an operation
// must touch one group: the keys that are equal up to the last slash. A timeout is a violation.
func Linearizable(prefix string, perKey bool) linearizability.Checker {
	const name = "linearizable"
	return linearizability.Checker{
		Name: name,
		Check: func(h *linearizability.History) (found []linearizability.Violation) {
			for _, part := range partitions(h, prefix, perKey) {
				switch part.search() {
				case porcupine.Ok:
				case porcupine.Illegal:
					found = append(found, linearizability.Violation{
						Checker: name,
						What: fmt.Sprintf("no order of %d operations on %q explains their responses",
							len(part.ops)+len(part.unseen), part.name),
						Ops: part.shrink(),
					})
				default:
					found = append(found, linearizability.Violation{
						Checker: name,
						What: fmt.Sprintf("timeout: %d operations on %q not decided within %s",
							len(part.ops)+len(part.unseen), part.name, linearTimeout),
					})
				}
			}
			return found
		},
	}
}

// partition contains the operations on one key or group.
type partition struct {
	name       string
	ops        []porcupine.Operation
	unseen     []porcupine.Operation // writes without a response whose effect was not seen
	inLogOrder []porcupine.Operation // operations with the log positions that the driver reported, if any
}

// search looks for a valid order, trying the cheap ways first: the order of revisions, the log order that the driver
// reported, and the order of revisions with a few unseen writes. Any order that explains all responses is a proof. Next
// it searches without the unseen writes, which is sound because they may have taken effect last, or never. If that
// fails, it includes a few unseen writes, and finally all of them, which is slow if there are many.
func (p *partition) search() porcupine.CheckResult {
	pinned, canPin := p.pinnedByRevisions()
	hasPosition := func(o porcupine.Operation) bool { return o.Input.(KVInput).Position > 0 }
	switch {
	case canPin && isValidOrder(pinned.ops),
		slices.ContainsFunc(p.inLogOrder, hasPosition) &&
			porcupine.CheckOperationsTimeout(KVModel(), p.inLogOrder, linearTimeout) == porcupine.Ok,
		canPin && pinned.explainedByFewUnseen():
		return porcupine.Ok
	}
	result := p.searchWith(linearTimeout)
	if result == porcupine.Ok || len(p.unseen) == 0 {
		return result
	}
	if p.explainedByFewUnseen() {
		return porcupine.Ok
	}
	return p.searchWith(linearTimeout, p.unseen...)
}

func (p *partition) searchWith(timeout time.Duration, unseen ...porcupine.Operation) porcupine.CheckResult {
	return porcupine.CheckOperationsTimeout(KVModel(), slices.Concat(p.ops, unseen), timeout)
}

// explainedByFewUnseen reports whether it finds a valid order that includes one, two or three of the unseen writes.
func (p *partition) explainedByFewUnseen() bool {
	for i := range p.unseen {
		if p.searchWith(subsetTimeout, p.unseen[i]) == porcupine.Ok {
			return true
		}
	}
	for i := range p.unseen {
		for j := range i {
			if p.searchWith(subsetTimeout, p.unseen[i], p.unseen[j]) == porcupine.Ok {
				return true
			}
		}
	}
	for i := range p.unseen {
		for j := range i {
			for k := range j {
				if p.searchWith(subsetTimeout, p.unseen[i], p.unseen[j], p.unseen[k]) == porcupine.Ok {
					return true
				}
			}
		}
	}
	return false
}

// pinnedByRevisions returns a partition whose operations follow each other in the order of revisions: each write is
// followed by the reads at its revision. That order usually explains the responses, for any number of clients. An
// unseen write may take effect anywhere after the operations that returned before its invocation, so a valid order of
// the result is valid for p too. ok is false if the order of revisions contradicts the order in real time.
func (p *partition) pinnedByRevisions() (pinned partition, ok bool) {
	type place struct {
		op    porcupine.Operation
		rev   int64
		reads bool
	}
	var order []place
	for _, o := range p.ops {
		in := o.Input.(KVInput)
		at := place{op: o, rev: in.SeenRevision}
		if in.Op.Outcome == linearizability.OK {
			at.rev, at.reads = revisionOf(in.Op), !createdRevision(in.Op)
		}
		order = append(order, at)
	}
	slices.SortStableFunc(order, func(a, b place) int {
		return cmp.Or(cmp.Compare(a.rev, b.rev), compareBool(a.reads, b.reads), cmp.Compare(a.op.Call, b.op.Call))
	})
	lastCall := int64(0) // the latest invocation so far
	for i, at := range order {
		if at.op.Return < lastCall {
			return partition{}, false // the operation ended before an earlier one in this order started
		}
		lastCall = max(lastCall, at.op.Call)
		at.op.Call, at.op.Return = int64(i), int64(i)
		pinned.ops = append(pinned.ops, at.op)
	}
	for _, o := range p.unseen {
		earliest := len(order)
		for earliest > 0 && order[earliest-1].op.Return >= o.Call {
			earliest--
		}
		o.Call = int64(earliest) // porcupine lets operations with equal times take effect in either order
		pinned.unseen = append(pinned.unseen, o)
	}
	return pinned, true
}

// isValidOrder reports whether the operations, one after the other, explain their responses.
func isValidOrder(ops []porcupine.Operation) bool {
	m := KVModel()
	state := m.Init()
	for _, o := range ops {
		var ok bool
		ok, state = m.Step(state, o.Input, nil)
		if !ok {
			return false
		}
	}
	return true
}

func compareBool(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// subsetTimeout limits the search with a few unseen writes.
const subsetTimeout = time.Second

// partitions groups the operations that have a response or may have had an effect.
func partitions(h *linearizability.History, prefix string, perKey bool) []partition {
	byName := map[string]*partition{}
	seen := revisionsSeen(gather(h, prefix))
	var order []*partition
	for _, op := range h.Ops {
		if op.Outcome == linearizability.Failed {
			continue
		}
		key := firstKey(op.Request)
		if op.Outcome == linearizability.Unknown && len(possibleWrites(op.Request)) == 0 ||
			!strings.HasPrefix(key, prefix) {
			continue
		}
		if r, ok := op.Request.(*pb.RangeRequest); ok && r.Serializable {
			continue // may be stale
		}
		if i := strings.LastIndexByte(key, '/'); !perKey && i >= 0 {
			key = key[:i]
		}
		p := byName[key]
		if p == nil {
			p = &partition{name: key}
			byName[key] = p
			order = append(order, p)
		}
		end := op.Returned
		if end == 0 {
			end = math.MaxInt64
		}
		in := KVInput{Op: op}
		if op.Outcome == linearizability.Unknown {
			for _, w := range possibleWrites(op.Request) {
				in.SeenRevision = max(in.SeenRevision, seen[[2]string{w.key, w.value}])
			}
		}
		o := porcupine.Operation{ClientId: op.Client, Input: in, Call: op.Invoked, Return: end}
		if op.Position != 0 && (op.Outcome == linearizability.OK || op.Position > 0) {
			known := o
			known.Input = KVInput{Op: op, Position: op.Position}
			p.inLogOrder = append(p.inLogOrder, known)
		} else if op.Outcome == linearizability.OK {
			p.inLogOrder = append(p.inLogOrder, o)
		}
		if op.Outcome == linearizability.Unknown && in.SeenRevision == 0 {
			p.unseen = append(p.unseen, o)
		} else {
			p.ops = append(p.ops, o)
		}
	}
	out := make([]partition, 0, len(order))
	for _, p := range order {
		out = append(out, *p)
	}
	return out
}

// revisionsSeen returns the revisions at which values were read, by key and value. Each value is written once.
func revisionsSeen(f *facts) map[[2]string]int64 {
	seen := map[[2]string]int64{}
	for _, s := range f.reads {
		for _, kv := range s.kvs {
			seen[[2]string{string(kv.Key), string(kv.Value)}] = kv.ModRevision
		}
	}
	return seen
}

// firstKey returns a key that a request touches. All its keys are in one partition.
func firstKey(req proto.Message) string {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return string(r.Key)
	case *pb.PutRequest:
		return string(r.Key)
	case *pb.DeleteRangeRequest:
		return string(r.Key)
	case *pb.TxnRequest:
		if len(r.Compare) > 0 {
			return string(r.Compare[0].Key)
		}
		for _, o := range slices.Concat(r.Success, r.Failure) {
			if q := o.GetRequestRange(); q != nil {
				return string(q.Key)
			}
			if q := o.GetRequestPut(); q != nil {
				return string(q.Key)
			}
			if q := o.GetRequestDeleteRange(); q != nil {
				return string(q.Key)
			}
		}
	}
	return ""
}

// shrink finds the shortest prefix of the history that has no valid order, and returns its last few operations.
func (p *partition) shrink() (out []*linearizability.Op) {
	ops := slices.Concat(p.ops, p.unseen)
	slices.SortFunc(ops, func(a, b porcupine.Operation) int { return int(a.Call - b.Call) })
	lo, hi := 1, len(ops) // the shortest prefix without a valid order
	for lo < hi {
		mid := (lo + hi) / 2
		if porcupine.CheckOperationsTimeout(KVModel(), ops[:mid], linearTimeout/10) == porcupine.Illegal {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	for _, o := range ops[max(0, lo-6):lo] {
		out = append(out, o.Input.(KVInput).Op)
	}
	return out
}
