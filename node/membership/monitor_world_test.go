package membership

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// healthWorld is a store that is the only member of `sys`, and the monitors of a few nodes that reach it. The test sets
// the monitors' clock, and steps them.
type healthWorld struct {
	t      testing.TB
	store  *store.Store
	router *router.Router
	term   uint64 // in which n1 leads `sys`; 0: it does not

	mu          sync.Mutex
	now         base.Instant
	beforeWrite func() // called once, before the next write
	ambiguous   bool   // the next write succeeds with an ambiguous result
	monitors    map[uint64]*Monitor
	epochs      map[uint64]uint64
	own         map[uint64]*metapb.NodeRecord // each node's own record, as last returned by the leader
	silent      map[uint64]bool               // nodes that send no heartbeats
	seq         uint64
}

// isolated is the transport of a node that reaches no other node.
type isolated struct{}

func (isolated) Send(base.NodeID, transport.Class, []byte) error { return transport.ErrUnreachable }
func (isolated) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}
func (isolated) Conn(base.NodeID) grpc.ClientConnInterface { return nil }
func (isolated) Nodes() []*metapb.NodeRecord               { return nil }

func newHealthWorld(t testing.TB, nodes uint64) *healthWorld {
	w := &healthWorld{
		t: t, term: 1, now: base.Instant(time.Hour), monitors: map[uint64]*Monitor{}, epochs: map[uint64]uint64{},
		own: map[uint64]*metapb.NodeRecord{}, silent: map[uint64]bool{},
	}
	eng := engine.NewMem()
	must(t, store.Bootstrap(eng, &metapb.StoreIdentity{
		ClusterId: 7,
		NodeId:    1,
		StoreUuid: make([]byte, 16),
		Format:    store.FormatVersion,
	}, &metapb.NodeRecord{NodeId: 1}))
	var err error
	w.store, err = store.New(store.Config{
		Engine:      eng,
		Node:        1,
		Incarnation: 1,
		OnFatal:     func(err error) { t.Error(err) },
	})
	must(t, err)
	w.router = router.New(router.Config{Node: 1}, w.store, isolated{}, isolated{})
	w.store.Observe(store.Observers{Replicas: []store.ReplicaObserver{w.router}})
	must(t, w.store.Start(nil))
	w.router.Learn(store.FirstDescriptors(1)...)
	for id := uint64(1); id <= nodes; id++ {
		w.put(sysrecords.NodeKey(id), &metapb.NodeRecord{NodeId: id, State: active, Generation: 1, Incarnation: 1})
		w.monitors[id], err = NewMonitor(MonitorConfig{
			Node:        base.NodeID(id),
			Incarnation: 1,
			Cluster:     heartbeats{w},
			Host:        host{w, id},
			Now:         w.clock,
			UnixMicros:  func() int64 { return 1_000_000 },
		})
		must(t, err)
	}
	t.Cleanup(func() {
		for _, m := range w.monitors {
			m.Stop()
		}
		w.router.Stop()
		w.store.Stop()
	})
	return w
}

func (w *healthWorld) clock() base.Instant {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.now
}

// host implements Host for one of the nodes.
type host struct {
	world *healthWorld
	id    uint64
}

func (h host) LeadsSys() (term uint64, leads bool) {
	st, ok := h.world.store.State(base.RangeSys)
	return h.world.term, h.id == 1 && h.world.term > 0 && ok && st.Role == raftgroup.Leader
}

// PeerReports reports on all other nodes. Silent ones have no support.
func (h host) PeerReports() (out []*metapb.PeerReport) {
	for other := range h.world.monitors {
		if other != h.id {
			out = append(out, &metapb.PeerReport{NodeId: other, Supports: !h.world.silent[other]})
		}
	}
	return out
}

func (h host) MeasureLoad(late time.Duration) *metapb.NodeLoad {
	return &metapb.NodeLoad{LateMicros: late.Microseconds()}
}

func (h host) Epoch() uint64 { return h.world.epochs[h.id] }

func (h host) OnHeartbeat(own *metapb.NodeRecord, _ []*pb.AlarmMember) { h.world.own[h.id] = own }

func (h host) OnUnanswered() {}

// heartbeats implements HeartbeatCluster, with the faults of the world.
type heartbeats struct{ w *healthWorld }

func (c heartbeats) Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	return c.w.router.Range(ctx, ks, req)
}

func (c heartbeats) Heartbeat(
	_ context.Context, h *metapb.HeartbeatRequest,
) (*metapb.HeartbeatResponse, base.NodeID, error) {
	resp, err := c.w.monitors[1].Heartbeat(h)
	return resp, 1, err
}

func (c heartbeats) Write(
	ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	c.w.mu.Lock()
	before, ambiguous := c.w.beforeWrite, c.w.ambiguous
	c.w.beforeWrite, c.w.ambiguous = nil, false
	c.w.mu.Unlock()
	if before != nil {
		before()
	}
	m, err := c.w.router.Write(ctx, ks, key, cmd)
	if ambiguous && err == nil {
		return nil, &base.Ambiguous{Cause: context.DeadlineExceeded}
	}
	return m, err
}

func (w *healthWorld) put(key []byte, m proto.Message) {
	w.t.Helper()
	value, err := proto.Marshal(m)
	must(w.t, err)
	raw, err := proto.Marshal(&pb.PutRequest{Key: key, Value: value})
	must(w.t, err)
	_, err = w.router.Write(w.t.Context(), base.KeyspaceSys, key, &kvpb.Command{Body: &kvpb.Command_Put{Put: raw}})
	must(w.t, err)
	if m := w.monitors[1]; m != nil {
		m.OnSysChanged()
	}
}

func (w *healthWorld) record(id uint64) *metapb.NodeRecord {
	w.t.Helper()
	nodes, err := sysrecords.Nodes(w.t.Context(), w.router)
	must(w.t, err)
	for _, r := range nodes {
		if r.NodeId == id {
			return r
		}
	}
	w.t.Fatalf("sys has no record of n%d", id)
	return nil
}

// pass advances the clock by d. In each second, every node that is not silent sends a heartbeat, and the leader then
// steps its table and writes the transitions.
func (w *healthWorld) pass(d time.Duration) {
	w.t.Helper()
	for end := w.now.Add(d); w.now < end; {
		w.mu.Lock()
		w.now = w.now.Add(time.Second)
		w.mu.Unlock()
		w.seq++
		for id, m := range w.monitors {
			if !w.silent[id] {
				must(w.t, m.sendHeartbeat(w.seq, m.cfg.Host.MeasureLoad(0)))
			}
		}
		_, err := w.monitors[1].step()
		must(w.t, err)
		w.monitors[1].wg.Wait()
	}
}
