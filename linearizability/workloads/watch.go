package workloads

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/checkers"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// watchWorkload tests watches. Clients with even numbers write, sometimes several keys in one revision, and sometimes
// compact. Clients with odd numbers watch a key, a group, several groups or the whole keyspace, from a past, the
// current or a future revision, and resume where their previous watch ended.
type watchWorkload struct {
	noSetup
	prefix string
	values
	newestRevision int64              // highest revision seen
	compacted      int64              // highest revision of a compaction request
	compactEvery   int64              // one write in compactEvery is a compaction
	resume         map[int]resumption // by client
	writes         int
	manyRanges     bool // the keyspace has many ranges, whose revisions are independent
	splitGroups    bool // the keys of a group may lie in several ranges
}

// resumption is the request that continues a client's last watch.
type resumption struct {
	req *historypb.WatchRequest
	// awaitsEvent is set if the watch has received nothing, although it covers the puts of several keys. The client
	// keeps such a watch. So watches outlast outages, and a watch that is stuck prevents the recovery of its client.
	awaitsEvent bool
}

// The workload uses few keys, so that each key changes often, and most events have a previous version to check.
const (
	watchGroups = 6
	watchKeys   = 6
)

func newWatch(prefix string, _ int) linearizability.Workload {
	return &watchWorkload{prefix: prefix + "w/", compactEvery: 50, resume: map[int]resumption{}}
}

func newSpreadWatch(prefix string, _ int) linearizability.Workload {
	return &watchWorkload{prefix: prefix + "w/", compactEvery: 80, resume: map[int]resumption{}, manyRanges: true}
}

func newCrossWatch(prefix string, size int) linearizability.Workload {
	w := newSpreadWatch(prefix, size).(*watchWorkload)
	w.splitGroups = true
	return w
}

// Next implements linearizability.Workload.
func (w *watchWorkload) Next(client int, r *base.Rand) proto.Message {
	if client%2 == 1 {
		return w.watch(client, r)
	}
	w.writes++
	if w.splitGroups && inDisjointPhase(w.writes) {
		return w.disjointTxn(client, r)
	}
	return w.write(client, r)
}

// disjointTxn returns a transaction over several groups, which puts a key of the client in each.
func (w *watchWorkload) disjointTxn(client int, r *base.Rand) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for i := r.Int63n(3); i < watchGroups; i += 1 + r.Int63n(2) {
		t.Success = append(t.Success, put(fmt.Sprint(w.group(i), client/2%watchKeys), w.nextValue(client)))
	}
	return t
}

func (w *watchWorkload) group(i int64) string { return fmt.Sprintf("%s%d/", w.prefix, i) }

func (w *watchWorkload) write(client int, r *base.Rand) proto.Message {
	group := w.group(r.Int63n(watchGroups))
	key := func(i int64) string { return fmt.Sprintf("%s%d", group, i%watchKeys) }
	switch x := r.Int63n(20); {
	case r.Int63n(w.compactEvery) == 0 && w.newestRevision > 40:
		w.compacted = max(w.compacted, w.newestRevision-1-r.Int63n(30))
		return &pb.CompactionRequest{Revision: w.compacted}
	case x < 9:
		return &pb.PutRequest{Key: []byte(key(r.Int63n(watchKeys))), Value: w.values.nextValue(client)}
	case x < 12: // request the previous version, which tells the checker about the deletion
		return &pb.DeleteRangeRequest{Key: []byte(key(r.Int63n(watchKeys))), PrevKv: true}
	case x < 13:
		return &pb.DeleteRangeRequest{Key: []byte(group + "2"), RangeEnd: []byte(group + "5"), PrevKv: true}
	}
	t := &pb.TxnRequest{}
	first := r.Int63n(watchKeys)
	for i := range 2 + r.Int63n(watchKeys-2) {
		op := put(key(first+i), w.values.nextValue(client))
		if r.Int63n(5) == 0 {
			op = &pb.RequestOp{
				Request: &pb.RequestOp_RequestDeleteRange{
					RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key(first + i)), PrevKv: true},
				},
			}
		}
		t.Success = append(t.Success, op)
	}
	return t
}

// watch resumes the client's last watch or, sometimes, starts a new one.
func (w *watchWorkload) watch(client int, r *base.Rand) proto.Message {
	req, awaitsEvent := w.resume[client].req, w.resume[client].awaitsEvent
	delete(w.resume, client)
	if req == nil || !awaitsEvent && r.Int63n(4) == 0 {
		req = w.randomWatch(r)
	}
	req = proto.CloneOf(req)
	req.UntilEvents = []int64{1, 3, 10, 100, 1000, 0}[r.Int63n(6)]
	req.ForMicros = (100*time.Millisecond + time.Duration(r.Int63n(int64(3*time.Second)))).Microseconds()
	req.PauseMicros, req.ProgressMicros = 0, 0
	if r.Int63n(5) == 0 {
		req.PauseMicros = time.Duration(r.Int63n(int64(100 * time.Millisecond))).Microseconds()
	}
	if r.Int63n(3) == 0 {
		req.ProgressMicros = (5*time.Millisecond + time.Duration(r.Int63n(int64(500*time.Millisecond)))).Microseconds()
	}
	return req
}

// randomWatch returns a new watch with a random span, start revision and options.
func (w *watchWorkload) randomWatch(r *base.Rand) *historypb.WatchRequest {
	req := &historypb.WatchRequest{
		PrevKv:         r.Int63n(2) == 0,
		ProgressNotify: r.Int63n(4) == 0,
		Fragment:       r.Int63n(3) == 0,
		Shared:         r.Int63n(2) == 0,
	}
	switch x := r.Int63n(8); {
	case x < 2:
		req.Key = fmt.Appendf(nil, "%s%d", w.group(r.Int63n(watchGroups)), r.Int63n(watchKeys))
	case x < 4:
		group := w.group(r.Int63n(watchGroups))
		req.Key, req.RangeEnd = []byte(group), prefixEnd(group)
	case x < 6:
		first := r.Int63n(watchGroups)
		req.Key, req.RangeEnd = []byte(w.group(first)+"3"), []byte(w.group(first+1+r.Int63n(watchGroups))+"3")
	case x < 7:
		req.Key, req.RangeEnd = []byte(w.prefix), prefixEnd(w.prefix)
	default:
		req.Key, req.RangeEnd = []byte{0}, []byte{0}
	}
	switch r.Int63n(10) {
	case 0:
		req.NoPut = true
	case 1:
		req.NoDelete = true
	}
	switch x := r.Int63n(12); {
	case x < 4: // start at the current revision
	case x < 9:
		req.StartRevision = max(1, w.newestRevision-r.Int63n(60))
	case x < 10:
		req.StartRevision = 1 + r.Int63n(w.newestRevision+1)
	case w.newestRevision > 0:
		req.StartRevision = w.newestRevision + 1 + r.Int63n(20)
	}
	return req
}

// Ended implements linearizability.Workload.
func (w *watchWorkload) Ended(op *linearizability.Op) {
	if op.Outcome != linearizability.OK {
		return
	}
	resp, ok := op.Response.(*historypb.WatchResponse)
	if !ok {
		// Ignore the revision of a compaction: with many ranges, it may come from any range.
		if _, isCompaction := op.Response.(*pb.CompactionResponse); !isCompaction {
			w.newestRevision = max(w.newestRevision,
				op.Response.(interface{ GetHeader() *pb.ResponseHeader }).GetHeader().GetRevision())
		}
		return
	}
	if resp.Next == 0 && resp.Compacted == 0 {
		return
	}
	again := proto.CloneOf(op.Request.(*historypb.WatchRequest))
	again.StartRevision = max(resp.Next, resp.Compacted)
	w.resume[op.Client] = resumption{again, resp.Events == 0 && len(again.RangeEnd) > 0 && !again.NoPut}
}

// finalWatchTimeout limits the time in which the final watch must reach the newest write.
const finalWatchTimeout = 20 * time.Second

// Final implements linearizability.Workload. It reads the keyspace, and watches all revisions since the last
// compaction.
func (w *watchWorkload) Final() []proto.Message {
	last := &historypb.WatchRequest{
		Key:            []byte(w.prefix),
		RangeEnd:       prefixEnd(w.prefix),
		StartRevision:  max(1, w.compacted),
		PrevKv:         true,
		UntilRevision:  w.newestRevision,
		ForMicros:      finalWatchTimeout.Microseconds(),
		ProgressMicros: (100 * time.Millisecond).Microseconds(),
	}
	return []proto.Message{getPrefix(w.prefix), last}
}

// Checkers implements linearizability.Workload.
func (w *watchWorkload) Checkers() []linearizability.Checker {
	if w.manyRanges {
		return append(checkers.AllMultiRange(w.prefix, w.splitGroups /* perKey */), checkers.Watches(w.prefix))
	}
	return append(checkers.All(w.prefix), checkers.Watches(w.prefix))
}
