package workloads

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
)

// appends is a workload that stores a list under each key. A client reads the lists of a group (the keys that are equal
// up to the last slash), and then appends an element to some of them in a transaction that succeeds only if the lists
// are unchanged.
type appends struct {
	noSetup
	prefix string
	rotation
	values
	groups    int // number of concurrent groups; if above 1, they may be in different ranges
	lastRead  map[int]*pb.RangeResponse
	lastGroup map[int]string // the group of lastRead
}

// listsInGroup is the number of lists in a group.
const listsInGroup = 3

func newAppend(prefix string, size int) linearizability.Workload {
	return newAppends(prefix, size, 1 /* groups */)
}

// newSpreadAppend returns a workload with several groups. Each group must be in one range.
func newSpreadAppend(prefix string, size int) linearizability.Workload {
	return newAppends(prefix, size, spreadGroups)
}

// newCrossAppend returns a workload whose groups may be split across ranges. Each group stays in use for longer, so
// that a split has time to hit it. Revisions are still ordered within a group, because every request includes the
// group's first list.
func newCrossAppend(prefix string, size int) linearizability.Workload {
	return newAppends(prefix, cmp.Or(size, 150), 2 /* groups */)
}

// spreadGroups is the number of concurrent groups in workloads for many ranges: more than the usual number of clients,
// but few enough for contention.
const spreadGroups = 6

func newAppends(prefix string, size, groups int) *appends {
	if size == 0 {
		size = 60
	}
	return &appends{
		prefix:    prefix + "a/",
		rotation:  rotation{prefix: prefix + "a/", opsPerGeneration: size * groups},
		groups:    groups,
		lastRead:  map[int]*pb.RangeResponse{},
		lastGroup: map[int]string{},
	}
}

// randomGroup returns one of the groups in use.
func (w *appends) randomGroup(r *base.Rand) string {
	if w.groups == 1 {
		return w.nextPrefix()
	}
	return fmt.Sprintf("%s.%d", w.nextPrefix(), r.Int63n(int64(w.groups)))
}

// Next implements linearizability.Workload.
func (w *appends) Next(client int, r *base.Rand) proto.Message {
	group := w.randomGroup(r)
	lastRead := w.lastRead[client]
	delete(w.lastRead, client)
	if lastRead == nil || w.groups == 1 && w.lastGroup[client] != group {
		return getPrefix(group + "/")
	}
	group = w.lastGroup[client] // append to the group that was read, even if other clients have moved on
	mods, values := map[string]int64{}, map[string][]byte{}
	for _, kv := range lastRead.Kvs {
		mods[string(kv.Key)], values[string(kv.Key)] = kv.ModRevision, kv.Value
	}
	t := &pb.TxnRequest{Failure: []*pb.RequestOp{read(getPrefix(group + "/"))}}
	element := w.nextValue(client)
	for i := range listsInGroup {
		key := fmt.Sprintf("%s/%d", group, i)
		if i == 0 || r.Int63n(2) == 0 { // some lists are only compared, and not written
			t.Compare = append(t.Compare, modRevisionIs(key, mods[key]))
			if i == 0 || r.Int63n(2) == 0 {
				t.Success = append(t.Success,
					put(key, append(append(append([]byte{}, values[key]...), ' '), element...)))
			}
		}
	}
	return t
}

// Ended implements linearizability.Workload.
func (w *appends) Ended(op *linearizability.Op) {
	if op.Outcome != linearizability.OK {
		return
	}
	switch req := op.Request.(type) {
	case *pb.RangeRequest:
		w.lastRead[op.Client] = op.Response.(*pb.RangeResponse)
		w.lastGroup[op.Client] = string(req.Key[:len(req.Key)-1])
	case *pb.TxnRequest:
		if resp := op.Response.(*pb.TxnResponse); !resp.Succeeded { // the response contains the current lists
			key := req.Failure[0].GetRequestRange().Key
			w.lastRead[op.Client] = resp.Responses[0].GetResponseRange()
			w.lastGroup[op.Client] = string(key[:len(key)-1])
		}
	}
}

// Final implements linearizability.Workload.
func (w *appends) Final() (out []proto.Message) {
	for g := range w.ops/w.opsPerGeneration + 1 {
		if w.groups == 1 {
			out = append(out, getPrefix(fmt.Sprintf("%s%d/", w.prefix, g)))
			continue
		}
		for i := range w.groups {
			out = append(out, getPrefix(fmt.Sprintf("%s%d.%d/", w.prefix, g, i)))
		}
	}
	return out
}

// Checkers implements linearizability.Workload.
func (w *appends) Checkers() []linearizability.Checker {
	all := checkers.All(w.prefix)
	if w.groups > 1 {
		all = checkers.AllMultiRange(w.prefix, false /* perKey */)
	}
	return append(all, checkers.Linearizable(w.prefix, false /* perKey */),
		checkers.Lists(w.prefix), checkers.Cycles(w.prefix))
}
