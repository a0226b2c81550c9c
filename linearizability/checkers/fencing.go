package checkers

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// FencedValue returns the n-th value that the owner of a token writes to a register. Values are ordered by token.
func FencedValue(token int64, client, n int) []byte {
	return fmt.Appendf(nil, "%020d-%06d-c%d", token, n, client)
}

// tokenOf returns the token in a register's value.
func tokenOf(value []byte) (int64, bool) {
	token, _, ok := bytes.Cut(value, []byte("-"))
	n, err := strconv.ParseInt(string(token), 10, 64)
	return n, ok && err == nil
}

// Fencing checks locks and fencing tokens. A lock is a directory of keys below a prefix. Its oldest key belongs
// to the owner, and the create revision of this key is the owner's token. Each owner must have a larger token than the
// previous one, a token must belong to one owner, and no register may accept a smaller token after a larger one.
func Fencing(locks, registers string) linearizability.Checker {
	return linearizability.Checker{
		Name: "fencing",
		Check: func(h *linearizability.History) []linearizability.Violation {
			f := &fencing{
				findings:  findings{checker: "fencing"},
				oldest:    map[string]*monotonicValue[string]{},
				owners:    map[int64]lockOwner{},
				registers: map[string][]write{},
			}
			for _, op := range answered(h) {
				for _, dir := range oldestKeysIn(op, locks) {
					f.addOwner(dir)
				}
			}
			for _, op := range h.Ops {
				if op.Outcome == linearizability.OK {
					f.addWrites(op, registers)
				}
			}
			f.checkTokens()
			return f.found
		},
	}
}

type fencing struct {
	findings
	oldest    map[string]*monotonicValue[string] // by directory: create revision of the oldest key, and the key
	owners    map[int64]lockOwner
	registers map[string][]write
}

type lockOwner struct {
	key string
	op  *linearizability.Op
}

// oldestKey is a response that contains the oldest key of a directory.
type oldestKey struct {
	dir string
	kv  *mvccpb.KeyValue
	op  *linearizability.Op
}

// oldestKeysIn returns the oldest keys of directories that an operation has read.
func oldestKeysIn(op *linearizability.Op, prefix string) (out []oldestKey) {
	for _, r := range readsOf(op) {
		if !strings.HasPrefix(string(r.req.Key), prefix) || !strings.HasSuffix(string(r.req.Key), "/") ||
			len(r.req.RangeEnd) == 0 || r.req.Serializable || r.req.Revision > 0 {
			continue
		}
		if len(r.resp.GetKvs()) > 0 {
			out = append(out, oldestKey{
				string(r.req.Key),
				slices.MinFunc(r.resp.Kvs, func(a, b *mvccpb.KeyValue) int {
					return cmp.Compare(a.CreateRevision, b.CreateRevision)
				}),
				op,
			})
		}
	}
	return out
}

// rangeRead is a RangeRequest, possibly within a transaction.
type rangeRead struct {
	req  *pb.RangeRequest
	resp *pb.RangeResponse
}

func readsOf(op *linearizability.Op) (out []rangeRead) {
	switch req := op.Request.(type) {
	case *pb.RangeRequest:
		return []rangeRead{{req, op.Response.(*pb.RangeResponse)}}
	case *pb.TxnRequest:
		resp := op.Response.(*pb.TxnResponse)
		branch := req.Failure
		if resp.Succeeded {
			branch = req.Success
		}
		for i, o := range branch {
			if r := o.GetRequestRange(); r != nil && i < len(resp.Responses) {
				out = append(out, rangeRead{r, resp.Responses[i].GetResponseRange()})
			}
		}
	}
	return out
}

// addOwner adds an observed owner. Operations must be added in order of their returns.
func (f *fencing) addOwner(s oldestKey) {
	token, key := s.kv.CreateRevision, string(s.kv.Key)
	g := valueOf(f.oldest, s.dir)
	if last, ok := g.newestBefore(s.op.Invoked); ok && last.number > uint64(token) {
		f.add(fmt.Sprintf("the owner of %q has token %d after an owner with %d", s.dir, token, last.number),
			last.op, s.op)
	}
	g.observe(uint64(token), key, s.op)
	if earlier, ok := f.owners[token]; ok && earlier.key != key && strings.HasPrefix(earlier.key, s.dir) {
		f.add(fmt.Sprintf("token %d belongs to both %q and %q", token, earlier.key, key), earlier.op, s.op)
	}
	f.owners[token] = lockOwner{key, s.op}
}

// addWrites adds the writes of an operation to registers.
func (f *fencing) addWrites(op *linearizability.Op, prefix string) {
	for _, w := range certainWrites(op) {
		if strings.HasPrefix(w.key, prefix) && !w.deleted {
			f.registers[w.key] = append(f.registers[w.key], w)
		}
	}
}

// checkTokens checks that the tokens in each register do not decrease, in order of revisions.
func (f *fencing) checkTokens() {
	for _, key := range slices.Sorted(maps.Keys(f.registers)) {
		ws := f.registers[key]
		slices.SortFunc(ws, func(a, b write) int { return cmp.Compare(a.rev, b.rev) })
		largest := int64(0)
		for i, w := range ws {
			token, ok := tokenOf([]byte(w.value))
			switch {
			case !ok:
				f.add(fmt.Sprintf("%q accepts %q, which has no token", key, w.value), w.op)
			case token < largest:
				f.add(fmt.Sprintf("%q accepts a write with token %d at revision %d after one with %d",
					key, token, w.rev, largest), ws[i-1].op, w.op)
			}
			largest = max(largest, token)
		}
	}
}
