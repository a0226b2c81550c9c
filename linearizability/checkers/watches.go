package checkers

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// Watches compares every watch of a history with the writes. It checks these guarantees:
//   - ordered: revisions increase, within a response and between responses;
//   - unique: no event is received twice, or from before the start of the watch;
//   - atomic: the events of a revision are received in one response, or in marked fragments;
//   - reliable: no event of the span is missing up to the current revision of the watch;
//   - resumable: a watch with a start revision receives all events from there on, whichever node served it before; a
//     watch without one receives all events after the revision in its creation response which, as in etcd, is that of
//     the serving replica;
//   - bookmarkable: a progress notification follows all events up to its revision, and precedes all later ones; its
//     revision is never below that of a received event;
//   - forward: the revisions of responses never decrease;
//   - previous versions are correct if they were requested, and filters exclude exactly the specified events.
//
// Every event must have a write that did not fail. A watch may be canceled by a compaction only if a client has
// compacted the history.
//
// Writes are known from responses and from events: a write with an unknown outcome counts if it was seen. Time and
// memory are linear in the number of events.
func Watches(prefix string) linearizability.Checker {
	return linearizability.Checker{
		Name: "watches",
		Check: func(h *linearizability.History) []linearizability.Violation {
			w := &watches{
				findings: findings{checker: "watches"},
				prefix:   prefix,
				versions: map[string][]seenVersion{},
				values:   map[keyValue]int64{},
				possible: map[keyValue]*linearizability.Op{},
				failed:   map[keyValue]*linearizability.Op{},
			}
			w.gather(h)
			for _, f := range w.logs {
				w.checkWatch(f)
			}
			return w.found
		},
	}
}

type keyValue struct{ key, value string }

// watches is what a history proves about writes and events.
type watches struct {
	findings
	prefix      string
	logs        []*watchLog
	keys        []string                 // keys of versions, sorted
	versions    map[string][]seenVersion // by key and revision
	values      map[keyValue]int64       // revision of each value; values are unique
	possible    map[keyValue]*linearizability.Op
	failed      map[keyValue]*linearizability.Op
	deletions   []write // deletions with an unknown outcome or unknown keys
	compactions []*linearizability.Op
}

// seenVersion is a change of a key. op is the writer, or a watch that received it.
type seenVersion struct {
	rev     int64
	value   string
	deleted bool
	op      *linearizability.Op
}

// watchLog is a watch and the messages that it received.
type watchLog struct {
	op   *linearizability.Op
	req  *historypb.WatchRequest
	resp *historypb.WatchResponse
	msgs []linearizability.WatchMessage
}

// gather collects the writes, first from responses, then from events.
func (w *watches) gather(h *linearizability.History) {
	seen := map[string][]seenVersion{}
	for _, op := range h.Ops {
		switch req := op.Request.(type) {
		case *historypb.WatchRequest:
			w.addWatch(op, req)
		case *pb.CompactionRequest:
			w.compactions = append(w.compactions, op)
		default:
			w.addWrites(op, seen)
		}
	}
	for _, f := range w.logs {
		for _, m := range f.msgs {
			for i := range m.Events {
				w.addEvent(f, &m.Events[i], seen)
			}
		}
	}
	for key, all := range seen {
		// The sort is stable, so the writer's version of a revision is kept, rather than a watch's.
		slices.SortStableFunc(all, func(a, b seenVersion) int { return cmp.Compare(a.rev, b.rev) })
		w.versions[key] = slices.CompactFunc(all, func(a, b seenVersion) bool { return a.rev == b.rev })
		w.keys = append(w.keys, key)
	}
	slices.Sort(w.keys)
	w.checkSources()
}

func (w *watches) addWatch(op *linearizability.Op, req *historypb.WatchRequest) {
	resp, ok := op.Response.(*historypb.WatchResponse)
	if op.Outcome != linearizability.OK || !ok {
		return
	}
	msgs, err := linearizability.DecodeWatchLog(resp)
	if err != nil {
		w.add(err.Error(), op)
		return
	}
	w.logs = append(w.logs, &watchLog{op: op, req: req, resp: resp, msgs: msgs})
}

// addWrites adds the certain and possible writes of an operation.
func (w *watches) addWrites(op *linearizability.Op, into map[string][]seenVersion) {
	if op.Outcome != linearizability.OK {
		values := w.possible
		if op.Outcome == linearizability.Failed {
			values = w.failed
		}
		for _, x := range possibleWrites(op.Request) {
			x.op = op
			if x.deleted && op.Outcome == linearizability.Unknown {
				w.deletions = append(w.deletions, x)
			} else if !x.deleted {
				values[keyValue{x.key, x.value}] = op
			}
		}
		return
	}
	for _, x := range certainWrites(op) {
		switch {
		case !strings.HasPrefix(x.key, w.prefix):
		case x.end != "":
			w.deletions = append(w.deletions, x)
		default:
			into[x.key] = append(into[x.key], seenVersion{x.rev, x.value, x.deleted, op})
			if !x.deleted {
				w.values[keyValue{x.key, x.value}] = x.rev
			}
		}
	}
}

// certainWrites returns the writes of an operation with a response. If the response to a deletion does not list the
// deleted keys, the result has one write for the whole span.
func certainWrites(op *linearizability.Op) (out []write) {
	addRequest := func(req, resp proto.Message) {
		switch r := req.(type) {
		case *pb.PutRequest:
			out = append(out, write{key: string(r.Key), value: string(r.Value), rev: revisionOf(op), op: op})
		case *pb.DeleteRangeRequest:
			d := resp.(*pb.DeleteRangeResponse)
			for _, kv := range d.GetPrevKvs() {
				out = append(out, write{key: string(kv.Key), deleted: true, rev: revisionOf(op), op: op})
			}
			if d.GetDeleted() > int64(len(d.GetPrevKvs())) {
				out = append(out, write{
					key:     string(r.Key),
					end:     spanEnd(r.Key, r.RangeEnd),
					deleted: true,
					rev:     revisionOf(op),
					op:      op,
				})
			}
		}
	}
	t, ok := op.Request.(*pb.TxnRequest)
	if !ok {
		addRequest(op.Request, op.Response)
		return out
	}
	resp := op.Response.(*pb.TxnResponse)
	branch := t.Failure
	if resp.Succeeded {
		branch = t.Success
	}
	for i, o := range branch {
		switch {
		case i >= len(resp.Responses):
		case o.GetRequestPut() != nil:
			addRequest(o.GetRequestPut(), nil)
		case o.GetRequestDeleteRange() != nil:
			addRequest(o.GetRequestDeleteRange(), resp.Responses[i].GetResponseDeleteRange())
		}
	}
	return out
}

// spanEnd returns the end of a request's span. For a single key it is the key with a zero byte appended; "" means no
// end.
func spanEnd(key, end []byte) string {
	switch {
	case len(end) == 0:
		return string(key) + "\x00"
	case bytes.Equal(end, []byte{0}):
		return "" // no end
	}
	return string(end)
}

// addEvent adds an event and its previous version.
func (w *watches) addEvent(f *watchLog, e *linearizability.WatchEvent, into map[string][]seenVersion) {
	if !strings.HasPrefix(e.Key, w.prefix) {
		return
	}
	into[e.Key] = append(into[e.Key], seenVersion{e.Revision, e.Value, e.Deleted, f.op})
	if e.Prev != nil {
		into[e.Key] = append(into[e.Key], seenVersion{rev: e.Prev.Revision, value: e.Prev.Value, op: f.op})
	}
}

// checkSources examines the changes that a watch has received but no response has acknowledged. A write with an unknown
// outcome must explain each of them.
func (w *watches) checkSources() {
	for _, key := range w.keys {
		for _, v := range w.versions[key] {
			if _, watched := v.op.Request.(*historypb.WatchRequest); !watched {
				continue
			}
			name := keyValue{key, v.value}
			rev, written := w.values[name]
			switch {
			case v.deleted:
				if !w.mayHaveDeleted(key, v.rev, v.op) {
					w.add(fmt.Sprintf("a watch received the deletion of %q at revision %d, but no client deleted it",
						key, v.rev), v.op)
				}
				continue
			case written:
				w.add(fmt.Sprintf("a watch received %q of %q with revision %d, but it was put at %d",
					v.value, key, v.rev, rev), v.op)
			case w.possible[name] != nil && w.possible[name].Invoked < returnedAt(v.op):
				w.values[name] = v.rev
			case w.failed[name] != nil:
				w.add(fmt.Sprintf("a watch received %q of %q at revision %d, but its write failed",
					v.value, key, v.rev), w.failed[name], v.op)
			default:
				w.add(fmt.Sprintf("a watch received %q of %q at revision %d, but no client wrote it",
					v.value, key, v.rev), v.op)
			}
		}
	}
}

// returnedAt returns op.Returned, or a value after all events if the operation had no response.
func returnedAt(op *linearizability.Op) int64 {
	if op.Returned == 0 {
		return 1 << 62
	}
	return op.Returned
}

// anyRevision makes mayHaveDeleted consider the deletions at all revisions.
const anyRevision = 0

// mayHaveDeleted reports whether a deletion with an unknown outcome or unknown keys may have deleted key at revision
// rev. Only deletions that started before the operation seen returned are considered.
func (w *watches) mayHaveDeleted(key string, rev int64, seen *linearizability.Op) bool {
	return slices.ContainsFunc(w.deletions, func(x write) bool {
		end := x.end
		if x.rev == 0 { // without a response, x.end is still the request's raw RangeEnd
			end = spanEnd([]byte(x.key), []byte(x.end))
		}
		return key >= x.key && (end == "" || key < end) && x.op.Invoked < returnedAt(seen) &&
			(x.rev == 0 || rev == anyRevision || x.rev == rev)
	})
}

// mayBeCompacted reports whether a client requested a compaction at this revision or above before an operation
// returned. In a keyspace with many ranges, a failed compaction may have taken effect in some of them.
func (w *watches) mayBeCompacted(rev int64, before *linearizability.Op) bool {
	return slices.ContainsFunc(w.compactions, func(c *linearizability.Op) bool {
		return c.Request.(*pb.CompactionRequest).Revision >= rev && c.Invoked < returnedAt(before)
	})
}

// findVersion returns the index of a key's change at a revision.
func (w *watches) findVersion(key string, rev int64) (int, bool) {
	vs := w.versions[key]
	i := sort.Search(len(vs), func(i int) bool { return vs[i].rev >= rev })
	return i, i < len(vs) && vs[i].rev == rev
}
