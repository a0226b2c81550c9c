package ranges

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// isolated is the transport of a node that reaches no other node.
type isolated struct{}

func (isolated) Send(base.NodeID, transport.Class, []byte) error { return transport.ErrUnreachable }
func (isolated) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}
func (i isolated) Conn(base.NodeID) grpc.ClientConnInterface { return i }
func (isolated) Invoke(context.Context, string, any, any, ...grpc.CallOption) error {
	return transport.ErrUnreachable
}
func (isolated) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, transport.ErrUnreachable
}
func (isolated) Peers() []transport.PeerStatus { return nil }
func (isolated) Nodes() []*metapb.NodeRecord   { return nil }
func (isolated) Close()                        {}

// world is n1 with its Controller. Nothing that n1 sends arrives.
type world struct {
	t          *testing.T
	store      *store.Store
	controller *Controller
	changed    chan struct{} // capacity 1: a replica has changed
}

// newWorld returns a running node with the first ranges of a cluster, on which all tests of one range work.
func newWorld(t *testing.T) *world {
	w := newStoppedWorld(t, Config{}, store.FirstDescriptors(1)...)
	w.start()
	w.until("n1 leads the default range", func() bool {
		st, ok := w.store.State(base.RangeDefault)
		return ok && st.Role == raftgroup.Leader
	})
	return w
}

// newStoppedWorld returns a node with replicas of these ranges. Its store runs, and its Controller does not.
func newStoppedWorld(t *testing.T, cfg Config, ranges ...*metapb.RangeDescriptor) *world {
	w := &world{t: t, changed: make(chan struct{}, 1)}
	eng := engine.NewMem()
	var held []store.NewRange
	for _, d := range ranges {
		held = append(held, store.NewRange{Descriptor: d, Counters: eval.Counters{Revision: 1, Compacted: -1}})
	}
	id := &metapb.StoreIdentity{ClusterId: 7, NodeId: 1, StoreUuid: make([]byte, 16), Format: store.FormatVersion}
	must(t, store.BootstrapRanges(eng, id, nil, held))
	var err error
	w.store, err = store.New(store.Config{
		Engine:      eng,
		Node:        1,
		Incarnation: 1,
		OnFatal:     func(err error) { t.Error(err) },
	})
	must(t, err)
	rt := router.New(router.Config{Node: 1}, w.store, isolated{}, isolated{})
	rt.Learn(ranges...)
	cfg.Node, cfg.UnixMicros = 1, func() int64 { return time.Now().UnixMicro() }
	w.controller = New(cfg, w.store, rt, isolated{}, isolated{}, noShards{})
	w.controller.SetPolicies(nil)
	w.store.Observe(store.Observers{
		Replicas:   []store.ReplicaObserver{rt, w.controller, w},
		Applies:    []store.ApplyObserver{w.controller},
		Hibernated: rt,
	})
	must(t, w.store.Start(isolated{}))
	t.Cleanup(func() {
		w.controller.Stop()
		w.store.Stop()
		rt.Stop()
	})
	return w
}

func (w *world) start() { w.controller.Start() }

// OnReplicaChanged implements store.ReplicaObserver.
func (w *world) OnReplicaChanged(raftgroup.StateChange) {
	select {
	case w.changed <- struct{}{}:
	default:
	}
}

// until waits for a condition. It checks it after each change of a replica, and periodically, because some conditions
// have no event.
func (w *world) until(condition string, f func() bool) {
	w.t.Helper()
	limit := time.NewTimer(20 * time.Second)
	defer limit.Stop()
	again := time.NewTicker(20 * time.Millisecond)
	defer again.Stop()
	for !f() {
		select {
		case <-w.changed:
		case <-again.C:
		case <-limit.C:
			w.t.Fatalf("not true within 20 s: %s", condition)
		}
	}
}

func (w *world) descriptor(id base.RangeID) *metapb.RangeDescriptor {
	return w.store.View(id).Descriptor
}

// lagging returns the nodes whose replica of a range is reported as lagging.
func (w *world) lagging(id base.RangeID) []uint64 {
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		for _, r := range w.controller.reports.Report(&kvpb.ReportRequest{KeyspaceId: uint64(index)}).Ranges {
			if r.Descriptor_.RangeId == uint64(id) {
				return r.Behind
			}
		}
	}
	return nil
}

func (w *world) put(id base.RangeID, key, value string) {
	w.t.Helper()
	put, err := proto.Marshal(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	must(w.t, err)
	data, err := proto.Marshal(&kvpb.Command{Body: &kvpb.Command_Put{Put: put}})
	must(w.t, err)
	_, err = w.store.Propose(w.t.Context(), raftgroup.Proposal{Range: id, Data: data})
	must(w.t, err)
}

var errTest = errors.New("error of a test")

// noShards implements Shards for a node without shards.
type noShards struct{}

func (noShards) ChangeBlockers(context.Context, *raftgroup.Status) ([]base.ReplicaID, string) {
	return nil, ""
}
func (noShards) Stuck(*metapb.RangeDescriptor, []base.ReplicaID) []base.NodeID { return nil }

func (noShards) Obstacles(*metapb.RangeDescriptor) map[base.ReplicaID]string { return nil }

func (noShards) HandOver(base.RangeID, base.ReplicaID) bool                    { return false }
func (noShards) TransferProgress(*metapb.RangeDescriptor) (sent, total uint64) { return 0, 0 }
func (noShards) Bytes(base.RangeID) int64                                      { return 0 }
