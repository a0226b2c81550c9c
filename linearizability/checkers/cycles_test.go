package checkers

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
)

// listStore is a linearizable store of lists in groups. Requests of clients overlap.
type listStore struct {
	history linearizability.History
	rand    *base.Rand
	rev     int64
	groups  [listGroups]int // the current generation of each group's lists
	kvs     map[string]*mvccpb.KeyValue
}

const (
	listGroups    = 4
	listsPerGroup = 3
	listClients   = 10
	maxListLength = 8 // length of a list at which its group is replaced by a new one
)

// run returns a history with a number of operations.
func (s *listStore) run(ops int) *linearizability.History {
	s.kvs = make(map[string]*mvccpb.KeyValue)
	var open [listClients]*linearizability.Op
	for len(s.history.Ops) < ops {
		c := int(s.rand.Int63n(listClients))
		if open[c] == nil {
			open[c] = s.history.Invoke(c, 1, s.request(len(s.history.Ops)))
			continue
		}
		resp := s.do(open[c].Request)
		switch s.rand.Int63n(50) {
		case 0:
			s.history.Return(open[c], linearizability.Unknown, nil, "lost")
		default:
			s.history.Return(open[c], linearizability.OK, resp, "")
		}
		open[c] = nil
	}
	return &s.history
}

// request returns a read of a group, or a transaction that appends to some of its lists if they have not changed.
func (s *listStore) request(n int) proto.Message {
	g := s.rand.Int63n(listGroups)
	group := fmt.Sprintf("k/%d.%d/", g, s.groups[g])
	if s.rand.Int63n(2) == 0 {
		return &pb.RangeRequest{Key: []byte(group), RangeEnd: []byte(strings.TrimSuffix(group, "/") + "0")}
	}
	t := &pb.TxnRequest{}
	for i := range listsPerGroup {
		if s.rand.Int63n(2) == 0 {
			continue
		}
		key := fmt.Sprint(group, i)
		var mod int64
		var value []byte
		if kv := s.kvs[key]; kv != nil {
			mod, value = kv.ModRevision, kv.Value
		}
		t.Compare = append(t.Compare, compare([]byte(key), mod))
		if s.rand.Int63n(3) > 0 {
			t.Success = append(t.Success, putOp([]byte(key), fmt.Appendf(nil, "%s %d", value, n)))
		}
		if strings.Count(string(value), " ") == maxListLength {
			s.groups[g]++
		}
	}
	return t
}

func (s *listStore) do(req proto.Message) proto.Message {
	head := func() *pb.ResponseHeader { return &pb.ResponseHeader{Revision: s.rev} }
	if r, ok := req.(*pb.RangeRequest); ok {
		out := &pb.RangeResponse{Header: head()}
		for i := range listsPerGroup {
			if kv := s.kvs[fmt.Sprint(string(r.Key), i)]; kv != nil {
				out.Kvs = append(out.Kvs, kv)
			}
		}
		return out
	}
	t := req.(*pb.TxnRequest)
	for _, c := range t.Compare {
		if kv := s.kvs[string(c.Key)]; kv.GetModRevision() != c.GetModRevision() {
			return &pb.TxnResponse{Header: head()}
		}
	}
	out := &pb.TxnResponse{Succeeded: true}
	s.rev++
	for _, o := range t.Success {
		p := o.GetRequestPut()
		s.kvs[string(p.Key)] = &mvccpb.KeyValue{Key: p.Key, Value: p.Value, ModRevision: s.rev}
		out.Responses = append(out.Responses, &pb.ResponseOp{
			Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}},
		})
	}
	out.Header = head()
	return out
}

// Cycles accepts a correct history. It detects a stale read without using revisions.
func TestCyclesFindsStaleReads(t *testing.T) {
	stale := 0
	for seed := range uint64(200) {
		h := (&listStore{rand: base.NewRand(seed)}).run(300)
		if found, _ := cycles(h, "k/"); len(found) > 0 {
			t.Fatalf("seed %d: %s", seed, found[0].What)
		}
		old, now := findStaleRead(h)
		if old == nil {
			continue
		}
		stale++
		now.Response = old.Response
		found, _ := cycles(h, "k/")
		if len(found) != 1 || !strings.HasPrefix(found[0].What, "G-") || len(found[0].Ops) > 3 {
			t.Errorf(
				"seed %d: stale read of client %d, which repeats one of client %d: got %v, want one short cycle of kind G-",
				seed, now.Client, old.Client, found)
		}
	}
	if stale < 150 {
		t.Errorf("got %d histories with a stale read, want at least 150", stale)
	}
}

// findStaleRead returns two reads of a group. An append that the first one did not see was acknowledged before the
// second one started.
func findStaleRead(h *linearizability.History) (old, now *linearizability.Op) {
	reads := make(map[string]*linearizability.Op)
	wrote := make(map[string]*linearizability.Op)
	for _, op := range h.Ops {
		if op.Outcome != linearizability.OK {
			continue
		}
		switch r := op.Request.(type) {
		case *pb.TxnRequest:
			if resp := op.Response.(*pb.TxnResponse); resp.Succeeded && len(r.Success) > 0 {
				key := string(r.Success[0].GetRequestPut().Key)
				wrote[key[:strings.LastIndexByte(key, '/')+1]] = op
			}
		case *pb.RangeRequest:
			key := string(r.Key)
			if w := wrote[key]; w != nil && reads[key] != nil && reads[key].Returned < w.Invoked &&
				w.Returned < op.Invoked {
				return reads[key], op
			}
			reads[key] = op
		}
	}
	return nil, nil
}

// The number of steps grows linearly with the history, even if a wrong read connects all operations in one cycle.
func TestCyclesIsLinear(t *testing.T) {
	steps := func(ops int, wrong bool) float64 {
		h := (&listStore{rand: base.NewRand(1)}).run(ops)
		if wrong {
			for i, first := 0, (*linearizability.Op)(nil); first == nil; i++ {
				if r, ok := h.Ops[i].Request.(*pb.RangeRequest); ok {
					first = h.Ops[i]
					last := lastRead(h)
					first.Outcome, first.Response, r.Key, r.RangeEnd = linearizability.OK, last.Response,
						last.Request.(*pb.RangeRequest).Key, last.Request.(*pb.RangeRequest).RangeEnd
				}
			}
		}
		found, work := cycles(h, "k/")
		if (len(found) == 1) != wrong {
			t.Fatalf("got %d violations in a history with wrong read = %v", len(found), wrong)
		}
		return float64(work) / float64(ops)
	}
	for _, wrong := range []bool{false, true} {
		few, many := steps(10_000, wrong), steps(100_000, wrong)
		t.Logf("wrong read %v: %.1f and %.1f steps per operation", wrong, few, many)
		if many > few*1.05 || few < 5 {
			t.Errorf("got %.1f steps per operation for 10,000 operations and %.1f for 100,000, want about the same",
				few, many)
		}
	}
}

// lastRead returns the last read that saw a list.
func lastRead(h *linearizability.History) *linearizability.Op {
	for i := len(h.Ops) - 1; ; i-- {
		if r, ok := h.Ops[i].Response.(*pb.RangeResponse); ok && len(r.Kvs) > 0 {
			return h.Ops[i]
		}
	}
}
