package checkers

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// MaxModelKeys is the maximum number of keys in a group. The state of a group is an array, so that states are
// comparable.
const MaxModelKeys = 6

// kvState is the content of a group of keys, which porcupine checks independently of other groups. If a key was written
// by a request without a response, its revision is unknown, and is stored as 0 until a read reveals it.
type kvState struct {
	rev      int64 // lower bound of the keyspace's revision, which writes to other groups also increase
	position int64 // log position of the last write whose position is known
	numKeys  int
	keys     [MaxModelKeys]kvEntry // sorted
}

type kvEntry struct {
	key, value           string
	create, mod, version int64
}

func (s *kvState) find(key string) (int, bool) {
	return slices.BinarySearchFunc(s.keys[:s.numKeys], key, func(e kvEntry, k string) int {
		return cmp.Compare(e.key, k)
	})
}

// put writes a key. It returns false if the state would exceed MaxModelKeys.
func (s *kvState) put(key, value string, rev int64) bool {
	i, ok := s.find(key)
	if !ok {
		if s.numKeys == MaxModelKeys {
			return false
		}
		copy(s.keys[i+1:s.numKeys+1], s.keys[i:s.numKeys])
		s.keys[i] = kvEntry{key: key, create: rev}
		s.numKeys++
	}
	s.keys[i].value, s.keys[i].mod = value, rev
	s.keys[i].version++
	return true
}

func (s *kvState) deleteSpan(key, end string) (deleted int64) {
	kept := 0
	for i := range s.numKeys {
		if inSpan(s.keys[i].key, key, end) {
			deleted++
			continue
		}
		s.keys[kept] = s.keys[i]
		kept++
	}
	for i := kept; i < s.numKeys; i++ {
		s.keys[i] = kvEntry{}
	}
	s.numKeys = kept
	return deleted
}

func inSpan(k, key, end string) bool {
	if end == "" {
		return k == key
	}
	return k >= key && (k < end || end == "\x00")
}

// KVInput is one operation. SeenRevision is the revision at which other operations saw the effect of a write with an
// unknown outcome. If it is 0, the write may have taken effect at any revision, or never.
type KVInput struct {
	Op           *linearizability.Op
	SeenRevision int64
	// Position is the position of the operation among all writes; 0 if unknown.
	Position int64
}

// KVModel returns a model of the KV service for small groups of keys: ranges, puts, deletions, transactions and
// compactions, including the revisions in all responses. Operations of different groups share only the revision, which
// must not decrease within a group. Operations that are not OK must be writes with an unknown outcome.
//
// The input of an operation is a KVInput. The output is not used.
func KVModel() porcupine.Model {
	m := porcupine.NondeterministicModel{
		Init: func() []interface{} { return []interface{}{kvState{}} },
		Step: func(st, in, _ interface{}) []interface{} {
			s, i := st.(kvState), in.(KVInput)
			if i.Position > 0 {
				if i.Position <= s.position {
					return nil
				}
				s.position = i.Position
			}
			switch {
			case i.Op.Outcome == linearizability.OK:
				return stepAnswered(s, i.Op.Request, i.Op.Response)
			case i.SeenRevision != 0 && i.SeenRevision <= s.rev:
				return nil
			}
			return stepUnanswered(s, i.Op.Request, i.SeenRevision)
		},
		Equal:             func(a, b interface{}) bool { return a.(kvState) == b.(kvState) },
		DescribeOperation: func(in, _ interface{}) string { return describe(in.(KVInput).Op) },
	}
	return m.ToModel()
}

func describe(op *linearizability.Op) string {
	s := fmt.Sprintf("%s %v → ", strings.TrimPrefix(string(proto.MessageName(op.Request)), "etcdserverpb."), op.Request)
	if op.Outcome == linearizability.OK {
		return s + fmt.Sprint(op.Response)
	}
	return s + op.Outcome.String()
}

// stepUnanswered applies a request without a response at revision rev, which is 0 if unknown.
func stepUnanswered(s kvState, req proto.Message, rev int64) []interface{} {
	s.rev = max(s.rev, rev)
	switch r := req.(type) {
	case *pb.PutRequest:
		if !s.put(string(r.Key), string(r.Value), rev) {
			return nil
		}
	case *pb.DeleteRangeRequest:
		s.deleteSpan(string(r.Key), string(r.RangeEnd))
	case *pb.TxnRequest:
		var out []interface{}
		canSucceed, canFail := compareAll(&s, r.Compare)
		for _, b := range []struct {
			possible bool
			ops      []*pb.RequestOp
		}{{canSucceed, r.Success}, {canFail, r.Failure}} {
			if next := s; b.possible && writeBranch(&next, b.ops, rev) {
				out = append(out, next)
			}
		}
		return out
	}
	return []interface{}{s}
}

// writeBranch applies the writes of a transaction's branch at a revision. It returns false if the state would exceed
// MaxModelKeys.
func writeBranch(s *kvState, ops []*pb.RequestOp, rev int64) bool {
	for _, o := range ops {
		if p := o.GetRequestPut(); p != nil && !s.put(string(p.Key), string(p.Value), rev) {
			return false
		}
		if d := o.GetRequestDeleteRange(); d != nil {
			s.deleteSpan(string(d.Key), string(d.RangeEnd))
		}
	}
	return true
}

// compareAll reports whether the comparisons can succeed, and whether they can fail. An unknown revision allows both.
func compareAll(s *kvState, cs []*pb.Compare) (canSucceed, canFail bool) {
	canSucceed = true
	for _, c := range cs {
		y, n := compareOne(s, c)
		canSucceed, canFail = canSucceed && y, canFail || n
	}
	return canSucceed, canFail
}

func compareOne(s *kvState, c *pb.Compare) (canSucceed, canFail bool) {
	var e kvEntry
	if i, ok := s.find(string(c.Key)); ok {
		e = s.keys[i]
	} else if c.Target == pb.Compare_VALUE {
		return false, true // as in etcd: a missing key has no value
	}
	var order int
	known := true
	switch c.Target {
	case pb.Compare_VALUE:
		order = cmp.Compare(e.value, string(c.GetValue()))
	case pb.Compare_VERSION:
		order = cmp.Compare(e.version, c.GetVersion())
	case pb.Compare_MOD:
		order, known = cmp.Compare(e.mod, c.GetModRevision()), e.mod != 0 || e.version == 0
	case pb.Compare_CREATE:
		order, known = cmp.Compare(e.create, c.GetCreateRevision()), e.create != 0 || e.version == 0
	default:
		return true, true
	}
	if !known {
		return true, true
	}
	holds := map[pb.Compare_CompareResult]bool{
		pb.Compare_EQUAL:     order == 0,
		pb.Compare_NOT_EQUAL: order != 0,
		pb.Compare_GREATER:   order > 0,
		pb.Compare_LESS:      order < 0,
	}[c.Result]
	return holds, !holds
}

// stepAnswered returns the next states if the response is possible in s; otherwise none.
func stepAnswered(s kvState, req, resp proto.Message) []interface{} {
	rev := resp.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetRevision()
	next := s
	ok := false
	switch r := req.(type) {
	case *pb.RangeRequest:
		ok = rev >= s.rev && next.matchRead(r, resp.(*pb.RangeResponse), rev)
	case *pb.PutRequest:
		ok = rev > s.rev && next.put(string(r.Key), string(r.Value), rev)
	case *pb.DeleteRangeRequest:
		deleted := next.deleteSpan(string(r.Key), string(r.RangeEnd))
		ok = deleted == resp.(*pb.DeleteRangeResponse).Deleted && (rev > s.rev || deleted == 0 && rev == s.rev)
	case *pb.TxnRequest:
		ok = next.txn(r, resp.(*pb.TxnResponse), rev)
	case *pb.CompactionRequest:
		ok = rev >= s.rev
	}
	if !ok {
		return nil
	}
	next.rev = rev
	return []interface{}{next}
}

// txn reports whether the response to a transaction is possible in this state, and applies the transaction.
func (s *kvState) txn(r *pb.TxnRequest, resp *pb.TxnResponse, rev int64) bool {
	canSucceed, canFail := compareAll(s, r.Compare)
	branch := r.Failure
	if resp.Succeeded {
		branch = r.Success
	}
	if resp.Succeeded && !canSucceed || !resp.Succeeded && !canFail || len(resp.Responses) != len(branch) {
		return false
	}
	before, wrote := s.rev, false
	for i, o := range branch {
		switch got := resp.Responses[i]; {
		case o.GetRequestRange() != nil:
			if !s.matchRead(o.GetRequestRange(), got.GetResponseRange(), rev) {
				return false
			}
		case o.GetRequestPut() != nil:
			wrote = true
			if !s.put(string(o.GetRequestPut().Key), string(o.GetRequestPut().Value), rev) {
				return false
			}
		case o.GetRequestDeleteRange() != nil:
			d := o.GetRequestDeleteRange()
			deleted := s.deleteSpan(string(d.Key), string(d.RangeEnd))
			wrote = wrote || deleted > 0
			if deleted != got.GetResponseDeleteRange().GetDeleted() {
				return false
			}
		}
	}
	return rev > before || !wrote && rev == before
}

// matchRead reports whether the response to a read is possible in this state, and sets unknown revisions from it. The
// model keeps no history, so it accepts any response to a serializable read or a read at an older revision.
func (s *kvState) matchRead(r *pb.RangeRequest, resp *pb.RangeResponse, rev int64) bool {
	if r.Revision > 0 && r.Revision < rev || r.Serializable {
		return true
	}
	var indexes []int
	for i := range s.numKeys {
		if inSpan(s.keys[i].key, string(r.Key), string(r.RangeEnd)) {
			indexes = append(indexes, i)
		}
	}
	if resp.Count != int64(len(indexes)) {
		return false
	}
	if r.CountOnly {
		return true
	}
	if len(resp.Kvs) != len(indexes) {
		return r.Limit > 0 && int64(len(resp.Kvs)) == r.Limit && resp.More &&
			s.matchKeys(indexes[:len(resp.Kvs)], resp.Kvs, r.KeysOnly, rev)
	}
	return s.matchKeys(indexes, resp.Kvs, r.KeysOnly, rev)
}

func (s *kvState) matchKeys(indexes []int, kvs []*mvccpb.KeyValue, keysOnly bool, rev int64) bool {
	for j, kv := range kvs {
		e := &s.keys[indexes[j]]
		if string(kv.Key) != e.key || !keysOnly && string(kv.Value) != e.value ||
			kv.Version != e.version || kv.ModRevision > rev {
			return false
		}
		if e.mod != 0 && e.mod != kv.ModRevision || e.create != 0 && e.create != kv.CreateRevision {
			return false
		}
		e.mod, e.create = kv.ModRevision, kv.CreateRevision
	}
	return true
}
