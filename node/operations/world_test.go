package operations

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// world implements Cluster: the keyspaces sys, root and meta as maps, and nodes that answer or are down.
type world struct {
	Cluster // nil: node/e2e tests the methods for restores and upgrades

	mu              sync.Mutex
	now             int64 // Unix micros
	revision        int64
	kvs             map[base.KeyspaceID]map[string]*mvccpb.KeyValue
	ranges          map[base.RangeID]*metapb.RangeDescriptor
	leader          map[base.RangeID]uint64
	down            map[uint64]bool
	size            map[base.RangeID]uint64
	managers        []*Manager
	onWrite         func() // called before each write to sys, if set
	onRead          func() // called before each read, if set
	onIndexRead     func() // called before each read of root or meta, if set
	ambiguousWrites int    // number of writes that will succeed with an ambiguous result
}

func newWorld(t *testing.T, nodes int, ranges ...string) *world {
	w := &world{
		now:    1_000_000_000,
		kvs:    map[base.KeyspaceID]map[string]*mvccpb.KeyValue{},
		ranges: map[base.RangeID]*metapb.RangeDescriptor{},
		leader: map[base.RangeID]uint64{},
		down:   map[uint64]bool{},
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceSys; ks++ {
		w.kvs[ks] = map[string]*mvccpb.KeyValue{}
	}
	w.set(sysrecords.KeyspaceKey("shards"), &metapb.KeyspaceRecord{KeyspaceId: 100, Name: "shards"})
	for n := range uint64(nodes) {
		w.set(sysrecords.NodeKey(n+1), &metapb.NodeRecord{NodeId: n + 1, State: metapb.NodeState_NODE_STATE_ACTIVE,
			Generation: 1, Epoch: 1, Locality: []*metapb.LocalityTier{{Key: "zone", Value: fmt.Sprintf("z%d", n%3+1)}}})
	}
	for _, text := range ranges {
		w.put(t, text)
	}
	return w
}

// put sets the descriptor of a range and its index entry. The node of its first replica leads it.
func (w *world) put(t *testing.T, text string) {
	d, err := desctest.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	w.putDescriptor(t, d)
}

func (w *world) putDescriptor(t *testing.T, d *metapb.RangeDescriptor) {
	raw, err := desc.Encode(d)
	if err != nil {
		t.Fatal(err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ranges[base.RangeID(d.RangeId)], w.leader[base.RangeID(d.RangeId)] = d, d.Replicas[0].NodeId
	if index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId)); ok {
		k := string(route.DescriptorKey(d))
		w.revision++
		w.kvs[index][k] = &mvccpb.KeyValue{Key: []byte(k), Value: raw, ModRevision: w.revision}
	}
}

// set sets a record in sys.
func (w *world) set(key []byte, m proto.Message) {
	raw, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	w.revision++
	w.kvs[base.KeyspaceSys][string(key)] = &mvccpb.KeyValue{Key: key, Value: raw, ModRevision: w.revision}
}

func (w *world) Range(_ context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if w.onIndexRead != nil && ks != base.KeyspaceSys {
		w.onIndexRead()
	}
	if w.onRead != nil {
		w.onRead()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: w.revision}}
	for k, kv := range w.kvs[ks] {
		all := string(req.RangeEnd) == "\x00"
		if k == string(req.Key) || len(req.RangeEnd) > 0 && k >= string(req.Key) && (all || k < string(req.RangeEnd)) {
			resp.Kvs = append(resp.Kvs, kv)
		}
	}
	slices.SortFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int { return strings.Compare(string(a.Key), string(b.Key)) })
	return resp, nil
}

func (w *world) Write(_ context.Context, ks base.KeyspaceID, _ []byte, cmd *kvpb.Command) (proto.Message, error) {
	if w.onWrite != nil {
		w.onWrite()
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	txn := &pb.TxnRequest{}
	if err := proto.Unmarshal(cmd.GetTxn(), txn); err != nil {
		return nil, err
	}
	for _, c := range txn.Compare {
		if c.Result == pb.Compare_EQUAL && w.kvs[ks][string(c.Key)].GetModRevision() != c.GetModRevision() {
			return &pb.TxnResponse{}, nil
		}
		for k, kv := range w.kvs[ks] {
			if c.Result == pb.Compare_LESS && kv.ModRevision >= c.GetModRevision() &&
				(k == string(c.Key) || k > string(c.Key) && k < string(c.RangeEnd)) {
				return &pb.TxnResponse{}, nil
			}
		}
	}
	w.revision++
	for _, op := range txn.Success {
		if put := op.GetRequestPut(); put != nil {
			w.kvs[ks][string(put.Key)] = &mvccpb.KeyValue{Key: put.Key, Value: put.Value, ModRevision: w.revision}
		} else {
			delete(w.kvs[ks], string(op.GetRequestDeleteRange().Key))
		}
	}
	for _, m := range w.managers {
		m.OnApplied(store.Applied{Range: base.RangeSys})
	}
	if w.ambiguousWrites > 0 {
		w.ambiguousWrites--
		return nil, &base.Ambiguous{Cause: errors.New("the answer was lost")}
	}
	return &pb.TxnResponse{Succeeded: true}, nil
}

func (w *world) Descriptor(_ context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, d := range w.ranges {
		if desc.Contains(d, ks, key) {
			return d, nil
		}
	}
	return nil, &route.NoRange{}
}

// Report implements Cluster. A page has one range.
func (w *world) Report(
	_ context.Context, node base.NodeID, req *kvpb.ReportRequest,
) (*kvpb.ReportResponse, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.down[uint64(node)] {
		return nil, errors.New("connection refused")
	}
	out := &kvpb.ReportResponse{Version: req.After + 1}
	for _, id := range slices.Sorted(maps.Keys(w.ranges)) {
		index, ok := route.IndexKeyspace(base.KeyspaceID(w.ranges[id].KeyspaceId))
		if !ok {
			index = base.KeyspaceRoot
		}
		if w.leader[id] != uint64(node) || uint64(index) != req.KeyspaceId || uint64(id) <= req.After {
			continue
		}
		if len(out.Ranges) == 1 {
			out.More = true
			break
		}
		out.Version = uint64(id)
		out.Ranges = append(out.Ranges, &kvpb.RangeReport{
			Descriptor_: &metapb.RangeDescriptor{RangeId: uint64(id)},
			Bytes:       w.size[id],
		})
	}
	return out, nil
}

// status is Config.Status.
func (w *world) status(context.Context) *clusterpb.StatusResponse {
	w.mu.Lock()
	defer w.mu.Unlock()
	out := &clusterpb.StatusResponse{}
	for n := uint64(1); n < 10; n++ {
		out.Nodes = append(out.Nodes, &clusterpb.NodeEntry{
			Node:      &metapb.NodeRecord{NodeId: n},
			Reachable: !w.down[n],
			Error:     "connection refused",
		})
	}
	for id, d := range w.ranges {
		e := &clusterpb.RangeEntry{Descriptor_: d, LeaderNode: w.leader[id]}
		for _, r := range d.Replicas {
			e.Replicas = append(e.Replicas, &clusterpb.ReplicaEntry{
				Node:      r.NodeId,
				Replica:   r.ReplicaId,
				Match:     10,
				Applied:   10,
				Reachable: !w.down[r.NodeId],
			})
		}
		out.Ranges = append(out.Ranges, e)
	}
	return out
}

// NodeStatus implements Cluster.
func (w *world) NodeStatus(_ context.Context, node base.NodeID, ranges bool) (*clusterpb.NodeStatusResponse, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.down[uint64(node)] {
		return nil, errors.New("connection refused")
	}
	out := &clusterpb.NodeStatusResponse{Store: &clusterpb.StoreMetrics{}}
	for id, n := range w.leader {
		if n != uint64(node) {
			continue
		}
		out.Store.Leaders++
		if ranges {
			out.Replicas = append(out.Replicas, &clusterpb.ReplicaStatus{Descriptor_: w.ranges[id], Leader: true})
		}
	}
	return out, nil
}

// localStore implements Store.
type localStore struct {
	world *world
	leads bool // leads sys
}

func (s localStore) State(id base.RangeID) (raftgroup.StateChange, bool) {
	st := raftgroup.StateChange{Range: id, Role: raftgroup.Follower}
	if s.leads {
		st.Role = raftgroup.Leader
	}
	return st, true
}

func (localStore) Has(base.RangeID) bool { return true }

func (localStore) Lags(context.Context, base.RangeID, base.NodeID) bool { return false }

func (localStore) Obstacle(context.Context, base.RangeID, base.NodeID) string { return "" }

func (localStore) Transfer(context.Context, base.RangeID, base.ReplicaID, bool) {}

func (s localStore) Now() base.Instant { return base.Instant(s.world.unixMicros() * 1000) }

func (w *world) unixMicros() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.now
}

// manager returns the manager of a node that leads sys or does not. Only on the leader does it drive operations.
func (w *world) manager(leads bool) *Manager {
	m := New(Config{
		Node:       1,
		Cluster:    w,
		Store:      localStore{w, leads},
		UnixMicros: w.unixMicros,
		Status:     w.status,
		Settle:     time.Millisecond,
		Targets:    func() *metapb.Targets { return nil },
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	w.managers = append(w.managers, m)
	return m
}

// Explain implements Cluster.
func (w *world) Explain(
	context.Context, *metapb.RangeDescriptor, base.NodeID,
) (*metapb.Explanation, base.NodeID, error) {
	return &metapb.Explanation{Reason: "waiting because n4 is full", Obstacle: "n4 is full"}, 2, nil
}

// Health implements Cluster.
func (w *world) Health() ([]*metapb.NodeHealth, base.NodeID, time.Duration) { return nil, 0, 0 }

// advance advances the clocks.
func (w *world) advance(d time.Duration) {
	w.mu.Lock()
	w.now += d.Microseconds()
	w.mu.Unlock()
}

func (w *world) node(t *testing.T, m *Manager, id uint64) *metapb.NodeRecord {
	t.Helper()
	r, err := m.ledger.readRecords(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	rec, err := r.node(id)
	if err != nil {
		t.Fatal(err)
	}
	return rec
}

var three = []string{
	"r1 ks1 [-∞, +∞) gen 5: 1@n1 2@n2 3@n3 next 4",
	"r2 ks2 [-∞, +∞) gen 5: 1@n1 2@n2 3@n3 next 4",
	"r3 ks3 [-∞, +∞) gen 5: 1@n2 2@n1 3@n3 next 4",
	"r100 ks100 [-∞, m) gen 5: 1@n3 2@n1 3@n2 next 4",
	"r101 ks100 [m, +∞) gen 5: 1@n1 2@n2 4@n4 next 5",
}

func (w *world) WantAllHealth(time.Duration) {}
