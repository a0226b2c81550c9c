package workloads

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// The checkers accept a correct history with many events, compactions and lock operations.
func TestWatchAndLeaseCheckersAcceptCorrectHistories(t *testing.T) {
	for _, k := range Kinds() {
		if !k.UsesWatches && !k.UsesLeases {
			continue
		}
		t.Run(k.Name, func(t *testing.T) {
			all := map[string]int{}
			for seed := range uint64(30) {
				w := k.New("p/", 0)
				h := playWatches(w, seed, 6, 1500)
				for _, v := range violations(w, h) {
					t.Fatalf("seed %d: %s: %s", seed, v.Checker, v.What)
				}
				for what, n := range countOps(h) {
					all[what] += n
				}
			}
			t.Log(all)
			if k.UsesWatches && (all["events"] < 10_000 || all["compacted"] < 10) {
				t.Errorf("too little activity: %v", all)
			}
			if k.UsesLeases && (all["*etcdserverpb.TxnRequest failed"] < 5 ||
				all["*etcdserverpb.LeaseKeepAliveRequest ok"] < 1000 || all["*etcdserverpb.TxnRequest ok"] < 1000) {
				t.Errorf("too little activity: %v", all)
			}
		})
	}
}

// falsifyWatch returns the response of a watch with one falsified message, or nil if the watch has no suitable message.
func falsifyWatch(op *linearizability.Op, way string, r *base.Rand) *historypb.WatchResponse {
	resp, ok := op.Response.(*historypb.WatchResponse)
	req, isFollow := op.Request.(*historypb.WatchRequest)
	if !ok || !isFollow {
		return nil
	}
	msgs, err := linearizability.DecodeWatchLog(resp)
	if err != nil || !falsify(req, &msgs, way, r) {
		return nil
	}
	f := linearizability.NewWatchRecorder(req.StartRevision)
	for _, m := range msgs {
		switch m.Kind {
		case linearizability.Created:
			f.Created(m.At, m.Revision)
		case linearizability.Progress:
			f.Progress(m.At, m.Revision)
		case linearizability.Compacted:
			f.Compacted(m.At, m.Revision, "")
		default:
			var events []*mvccpb.Event
			for _, e := range m.Events {
				out := &mvccpb.Event{Kv: kvOf(e.Key, &e.KeyVersion)}
				if e.Deleted {
					out.Type = mvccpb.Event_DELETE
				}
				if e.Prev != nil {
					out.PrevKv = kvOf(e.Key, e.Prev)
				}
				events = append(events, out)
			}
			f.Events(m.At, m.Revision, events, m.Fragment)
		}
	}
	return f.Response()
}

func kvOf(key string, v *linearizability.KeyVersion) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key:            []byte(key),
		Value:          []byte(v.Value),
		ModRevision:    v.Revision,
		CreateRevision: v.Create,
		Version:        v.Version,
		Lease:          v.Lease,
	}
}

// falsify falsifies the messages or the request of a watch in one way. It returns false if that is impossible.
func falsify(req *historypb.WatchRequest, msgs *[]linearizability.WatchMessage, way string, r *base.Rand) bool {
	var at []int // messages with events of at least two revisions, unfragmented
	for i, m := range *msgs {
		if n := len(m.Events); n > 1 && !m.Fragment && m.Events[0].Revision != m.Events[n-1].Revision &&
			(i == 0 || !(*msgs)[i-1].Fragment) {
			at = append(at, i)
		}
	}
	if len(at) == 0 {
		return false
	}
	i := at[r.Int63n(int64(len(at)))]
	m := &(*msgs)[i]
	n := len(m.Events)
	j := int(r.Int63n(int64(n - 1))) // not the last event: it might still be sent
	e := &m.Events[j]
	switch way {
	case "gap":
		m.Events = slices.Delete(m.Events, j, j+1)
	case "double":
		again := linearizability.WatchMessage{
			Kind:     m.Kind,
			At:       m.At,
			Revision: m.Revision,
			Events:   []linearizability.WatchEvent{m.Events[n-1]},
		}
		*msgs = slices.Insert(*msgs, i+1, again)
	case "order":
		m.Events[0], m.Events[n-1] = m.Events[n-1], m.Events[0]
	case "cut": // splits a revision between two responses
		k := slices.IndexFunc(m.Events[1:], func(e linearizability.WatchEvent) bool {
			return e.Revision == m.Events[0].Revision
		})
		if k != 0 {
			return false
		}
		rest := *m
		rest.Events = m.Events[1:]
		m.Events = m.Events[:1:1]
		*msgs = slices.Insert(*msgs, i+1, rest)
	case "progress":
		early := linearizability.WatchMessage{Kind: linearizability.Progress, At: m.At, Revision: m.Events[0].Revision}
		*msgs = slices.Insert(*msgs, i, early)
	case "late progress": // a notification below the preceding events
		late := linearizability.WatchMessage{
			Kind:     linearizability.Progress,
			At:       m.At,
			Revision: m.Events[0].Revision - 1,
		}
		*msgs = slices.Insert(*msgs, i+1, late)
	case "last progress":
		if len(*msgs) != i+1 || !slices.ContainsFunc(m.Events, func(e linearizability.WatchEvent) bool {
			return e.Revision == m.Events[n-1].Revision-1
		}) {
			return false
		}
		rev := m.Events[n-1].Revision
		m.Events = slices.DeleteFunc(m.Events, func(e linearizability.WatchEvent) bool { return e.Revision == rev })
		*msgs = append(*msgs, linearizability.WatchMessage{Kind: linearizability.Progress, At: m.At, Revision: rev})
	case "prev":
		if e.Prev == nil {
			return false
		}
		e.Prev = nil
	case "older prev":
		if e.Prev == nil {
			return false
		}
		e.Prev.Revision--
	case "value":
		if e.Deleted {
			return false
		}
		e.Value += "x"
	case "filter":
		if e.Deleted {
			return false
		}
		req.NoPut = true
	case "span":
		if len(req.RangeEnd) == 0 {
			return false
		}
		req.RangeEnd = []byte(e.Key)
	case "resume":
		if req.StartRevision == 0 {
			return false
		}
		req.StartRevision = m.Events[n-1].Revision
	case "compacted":
		*msgs = append((*msgs)[:i+1:i+1], linearizability.WatchMessage{
			Kind:     linearizability.Compacted,
			At:       m.At,
			Revision: 1 << 40,
		})
	case "header":
		m.Revision = m.Events[n-1].Revision - 1
	}
	return true
}

// mayLackPrev reports whether a compaction may have removed the previous version of an event that a watch has received.
func mayLackPrev(h *linearizability.History, op *linearizability.Op) bool {
	req, isWatch := op.Request.(*historypb.WatchRequest)
	return isWatch && slices.ContainsFunc(h.Ops, func(other *linearizability.Op) bool {
		c, isCompaction := other.Request.(*pb.CompactionRequest)
		return isCompaction && other.Invoked < op.Returned && c.Revision >= req.StartRevision
	})
}

// The checkers find each kind of falsified message.
func TestWatchCheckerFindsFalsifiedMessages(t *testing.T) {
	ways := map[string][]string{ // by kind: prefixes of expected violations
		"gap":           {"not reliable", "prev_kv", "early progress"},
		"double":        {"not unique"},
		"order":         {"not ordered"},
		"cut":           {"not atomic"},
		"progress":      {"early progress"},
		"late progress": {"progress decreases"},
		"last progress": {"early progress"},
		"prev":          {"prev_kv"},
		"older prev":    {"prev_kv", "a watch received"},
		"value":         {"wrong", "a watch received"},
		"filter":        {"not filtered"},
		"span":          {"outside of the span"},
		"resume":        {"not resumable"},
		"compacted":     {"not compacted"},
		"header":        {"header behind"},
	}
	for way, want := range ways {
		t.Run(way, func(t *testing.T) {
			kind, _ := Named("watch")
			tried := 0
			for seed := range uint64(12) {
				w := kind.New("p/", 0)
				h, r := playWatches(w, seed, 6, 900), base.NewRand(seed)
				var resp *historypb.WatchResponse
				for range 400 {
					op := h.Ops[r.Int63n(int64(len(h.Ops)))]
					if way == "prev" && mayLackPrev(h, op) {
						continue
					}
					was := op.Request
					op.Request = proto.Clone(was)
					resp = falsifyWatch(op, way, r)
					if resp != nil {
						op.Response = resp
						break
					}
					op.Request = was
				}
				if resp == nil {
					continue
				}
				tried++
				found := violations(w, h)
				if !slices.ContainsFunc(found, func(v linearizability.Violation) bool {
					return slices.ContainsFunc(want, func(s string) bool { return strings.HasPrefix(v.What, s) })
				}) {
					t.Errorf("seed %d: want a violation that starts with one of %q, got %v", seed, want, found)
				}
			}
			if tried < 5 {
				t.Errorf("got %d suitable histories, want at least 5", tried)
			}
		})
	}
}

// In an otherwise correct history, the checkers find a lease that ends early or exists again, a key that outlives its
// lease, a register that accepts an old token, and a lock with a smaller token than before.
func TestLeaseCheckersFindFalsifiedResponses(t *testing.T) {
	ways := map[string]func(h *linearizability.History, op *linearizability.Op) bool{
		// A keep-alive reports that the lease has expired.
		"ended at": func(_ *linearizability.History, op *linearizability.Op) bool {
			resp, ok := op.Response.(*pb.LeaseKeepAliveResponse)
			if ok = ok && resp.TTL > 0; ok {
				op.Response = &pb.LeaseKeepAliveResponse{ID: resp.ID}
			}
			return ok
		},
		"exists after its end": func(h *linearizability.History, op *linearizability.Op) bool {
			resp, ok := op.Response.(*pb.LeaseKeepAliveResponse)
			if ok = ok && resp.TTL == 0; ok {
				again := h.Invoke(9, 4, op.Request)
				h.Return(again, linearizability.OK, &pb.LeaseKeepAliveResponse{ID: resp.ID, TTL: 2}, "")
			}
			return ok
		},
		"outlives lease": func(h *linearizability.History, op *linearizability.Op) bool {
			req, ok := op.Request.(*pb.LeaseRevokeRequest)
			if ok = ok && op.Outcome == linearizability.OK; ok {
				dir := "p/l/0/"
				again := h.Invoke(9, 4, getPrefix(dir))
				h.Return(again, linearizability.OK, &pb.RangeResponse{
					Kvs: []*mvccpb.KeyValue{
						{Key: []byte(dir + "x"), ModRevision: 1 << 40, CreateRevision: 1 << 40, Lease: req.ID},
					},
				}, "")
			}
			return ok
		},
		"after one with": func(h *linearizability.History, op *linearizability.Op) bool {
			req, ok := op.Request.(*pb.TxnRequest)
			if ok = ok && op.Outcome == linearizability.OK && strings.HasPrefix(string(req.Compare[0].Key), "p/r/") &&
				op.Response.(*pb.TxnResponse).Succeeded; ok {
				again := h.Invoke(9, 4, &pb.PutRequest{
					Key:   req.Compare[0].Key,
					Value: []byte("00000000000000000001-000001-c1"),
				})
				h.Return(again, linearizability.OK, &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 1 << 40}}, "")
			}
			return ok
		},
		"the owner of": func(h *linearizability.History, op *linearizability.Op) bool {
			req, ok := op.Request.(*pb.RangeRequest)
			if ok = ok && req.Limit == 1 && len(op.Response.(*pb.RangeResponse).Kvs) == 1; ok {
				resp := proto.CloneOf(op.Response.(*pb.RangeResponse))
				resp.Kvs[0].CreateRevision = 1
				again := h.Invoke(9, 4, req)
				h.Return(again, linearizability.OK, resp, "")
			}
			return ok
		},
	}
	for want, spoil := range ways {
		t.Run(want, func(t *testing.T) {
			kind, _ := Named("lock")
			for seed := range uint64(10) {
				w := kind.New("p/", 0)
				h, r := playWatches(w, seed, 6, 1200), base.NewRand(seed)
				h.Clock = func() time.Duration { return time.Hour }
				tries := 0
				for ; tries < 20_000 && !spoil(h, h.Ops[r.Int63n(int64(len(h.Ops)))]); tries++ {
				}
				if tries == 20_000 {
					t.Errorf("seed %d: found no operation to falsify", seed)
					continue
				}
				if found := violations(w, h); !slices.ContainsFunc(found, func(v linearizability.Violation) bool {
					return strings.Contains(v.What, want)
				}) {
					t.Errorf("seed %d: got no expected violation: %v", seed, found)
				}
			}
		})
	}
}
