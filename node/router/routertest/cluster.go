// Package routertest runs the routers and stores of a few nodes in one process, for tests of requests between nodes. An
// in-memory network connects the nodes. Tests can count, delay and drop its messages, and break its streams.
package routertest

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// Generation is the generation of the initial ranges. It is above 1, so that a test can give nodes descriptors that are
// older than the real ones, as well as newer.
const Generation = 5

// Cluster is a few nodes. Node 1 has the only replicas of the initial ranges. The other nodes have no replicas, and
// know only the descriptor of the root range.
type Cluster struct {
	Nodes map[base.NodeID]*Node

	t       testing.TB
	network *network
	records records
}

// Node is a node of a Cluster.
type Node struct {
	*router.Router
	ID       base.NodeID
	Store    *store.Store
	Engine   engine.Engine
	Budget   *memory.Budget     // for the requests of other nodes
	Services transport.Services // the gRPC services that this node offers to all nodes

	// ClockSkew is the difference of the wall clock to that of the machine, in microseconds.
	ClockSkew atomic.Int64
	// SnapshotsFail makes each Get of the engine's snapshots fail. The store reads hibernated replicas that way.
	SnapshotsFail atomic.Bool
	// Observers are the store's observers, in addition to the router. The function passed to New may set them.
	Observers store.Observers

	link *link
	stop func()
}

// New starts a cluster that ends with the test. setup, if not nil, is called for each node before its store starts, and
// may add components. If setup stops them in a t.Cleanup function, they stop before the store does.
func New(t testing.TB, nodes int, setup func(*Node)) *Cluster {
	t.Helper()
	c := &Cluster{Nodes: make(map[base.NodeID]*Node), t: t, network: newNetwork()}
	c.network.nodes = c.Nodes
	stop, stopped := make(chan struct{}), make(chan struct{})
	t.Cleanup(func() {
		close(stop)
		<-stopped
	})
	for id := range nodes {
		c.records = append(c.records, &metapb.NodeRecord{NodeId: uint64(id + 1)})
	}
	for id := base.NodeID(1); id <= base.NodeID(nodes); id++ {
		c.Nodes[id] = c.newNode(id)
	}
	go func() {
		defer close(stopped)
		c.network.run(stop)
	}()
	for id := base.NodeID(1); id <= base.NodeID(nodes); id++ {
		n := c.Nodes[id]
		t.Cleanup(n.stop)
		if setup != nil {
			setup(n)
		}
		n.Observers.Replicas = append([]store.ReplicaObserver{n.Router}, n.Observers.Replicas...)
		n.Observers.Hibernated = n.Router
		n.Store.Observe(n.Observers)
		c.must(n.Store.Start(n.link))
		n.Start()
		n.Learn(FirstRange(base.RangeRoot))
	}
	for _, d := range firstRanges() {
		c.Nodes[1].Learn(d)
	}
	c.Publish(firstRanges()...)
	record := Encode(&metapb.KeyspaceRecord{KeyspaceId: uint64(Sharded), Name: "sharded"})
	_, err := c.Nodes[1].Put(c.Context(), base.KeyspaceSys, string(sysrecords.KeyspaceKey("sharded")), string(record))
	c.must(err)
	return c
}

func (c *Cluster) newNode(id base.NodeID) *Node {
	n := &Node{ID: id, link: &link{network: c.network, from: id}}
	n.Engine = faultyEngine{engine.NewMem(), &n.SnapshotsFail}
	if id == 1 {
		var ranges []store.NewRange
		for _, d := range firstRanges() {
			ranges = append(ranges, store.NewRange{Descriptor: d, Counters: eval.FirstCounters()})
		}
		identity := &metapb.StoreIdentity{
			ClusterId: 7,
			NodeId:    1,
			StoreUuid: make([]byte, 16),
			Format:    store.FormatVersion,
		}
		c.must(store.BootstrapRanges(n.Engine, identity, []*metapb.NodeRecord{{NodeId: 1}}, ranges))
	}
	var err error
	began, origin := time.Now(), store.Now()
	n.Store, err = store.New(store.Config{
		Engine: n.Engine, Node: id, Incarnation: 1, Seed: uint64(id), OnFatal: func(err error) { c.t.Error(err) },
		// Use Go's clock, which testing/synctest can replace.
		Clock: func() base.Instant { return origin.Add(time.Since(began)) },
	})
	c.must(err)
	n.Budget = memory.NewBudget(memory.DefaultLimit)
	n.Router = router.New(router.Config{
		Node:       id,
		UnixMicros: func() int64 { return time.Now().UnixMicro() + n.ClockSkew.Load() },
		Budget:     n.Budget,
	}, n.Store, n.link, c.records)
	n.link.Node = c.network.mem.Join(id, &transport.Handlers{
		Raft:      n.Store.HandleRaft,
		Support:   n.Store.HandleSupport,
		Snapshots: n.Store.HandleSnapshot,
		Requests:  n.ServeRequests,
		Address:   func(base.NodeID, base.Incarnation, string) {},
		Peers:     []transport.PeerObserver{n.Store},
		Logger:    slog.New(slog.DiscardHandler),
	})
	n.stop = func() {
		n.Store.Stop()
		n.Router.Stop()
		n.link.Close()
	}
	return n
}

// Stop stops a node as if it had crashed, except that its parts finish what they are doing.
func (c *Cluster) Stop(id base.NodeID) {
	c.Disconnect(id)
	c.Nodes[id].stop()
}

func (c *Cluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// Context returns a context with a generous timeout, which only expires if the test hangs.
func (c *Cluster) Context() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	c.t.Cleanup(cancel)
	return ctx
}

// Until waits until f returns true, for states that no event reports.
func (c *Cluster) Until(what string, f func() bool) {
	c.t.Helper()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()
	for ctx := c.Context(); !f(); {
		select {
		case <-tick.C:
		case <-ctx.Done():
			c.t.Fatalf("not within 20 s: %s", what)
		}
	}
}

// FirstRange returns the descriptor of a range that every cluster has from the start.
func FirstRange(id base.RangeID) *metapb.RangeDescriptor {
	for _, d := range firstRanges() {
		if base.RangeID(d.RangeId) == id {
			return d
		}
	}
	panic(fmt.Sprintf("%s is not one of the first ranges", id))
}

func firstRanges() []*metapb.RangeDescriptor {
	ds := store.FirstDescriptors(1)
	for _, d := range ds {
		d.Generation = Generation
	}
	return ds
}

// RangeOn returns a wrong descriptor of one of the first ranges: of another generation, and with its replicas on the
// given nodes.
func RangeOn(id base.RangeID, generation uint64, nodes ...base.NodeID) *metapb.RangeDescriptor {
	d := FirstRange(id)
	d.Generation, d.Replicas, d.NextReplicaId = generation, nil, 10
	for i, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: uint64(i + 1),
			NodeId:    uint64(n),
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return d
}

// Publish writes descriptors to the index.
func (c *Cluster) Publish(ds ...*metapb.RangeDescriptor) {
	c.t.Helper()
	for _, d := range ds {
		index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
		if !ok {
			continue // no index lists the root range
		}
		key := route.DescriptorKey(d)
		_, err := c.Nodes[1].Write(c.Context(), index, key, &kvpb.Command{Body: &kvpb.Command_PublishDescriptor{
			PublishDescriptor: &kvpb.PublishDescriptor{Key: key, Descriptor_: d}}})
		c.must(err)
	}
}

// Split splits a range at key, and publishes both halves. The argument right is the ID of the new right half.
func (c *Cluster) Split(ks base.KeyspaceID, key string, right base.RangeID) (left *metapb.RangeDescriptor) {
	c.t.Helper()
	n := c.Nodes[1]
	d, err := n.Descriptor(c.Context(), ks, []byte(key))
	c.must(err)
	cmd, err := apply.Split(d, []byte(key), right)
	c.must(err)
	m, err := n.Write(c.Context(), ks, []byte(key), cmd)
	c.must(err)
	parts := m.(*kvpb.SplitResponse)
	c.Publish(parts.Left, parts.Right)
	return parts.Left
}

// Sharded is a keyspace whose ranges are spread over the nodes.
const Sharded = base.KeyspaceID(100)

// ShardedRange is the first range of Sharded. The others have the IDs after it.
const ShardedRange = base.RangeID(100)

// Shard creates Sharded with ranges that have one replica each: [-∞, "1") on node 1, ["1", "2") on node 2, and so on.
// All nodes know them.
func (c *Cluster) Shard(ranges int) {
	c.t.Helper()
	for i := range ranges {
		d := &metapb.RangeDescriptor{
			RangeId:       uint64(ShardedRange) + uint64(i),
			KeyspaceId:    uint64(Sharded),
			Generation:    1,
			NextReplicaId: 2,
		}
		d.Replicas = []*metapb.Replica{
			{ReplicaId: 1, NodeId: uint64(1 + i%len(c.Nodes)), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		}
		if i > 0 {
			d.Start = []byte(strconv.Itoa(i))
		}
		if i < ranges-1 {
			d.End = []byte(strconv.Itoa(i + 1))
		}
		c.AddRange(d)
	}
}

// AddRange creates a range. All nodes know it. A range with one replica has its leader on return, so that no request to
// it is retried.
func (c *Cluster) AddRange(d *metapb.RangeDescriptor) {
	c.t.Helper()
	for _, r := range d.Replicas {
		c.must(c.Nodes[base.NodeID(r.NodeId)].Store.CreateReplicas(proto.CloneOf(d)))
	}
	for _, n := range c.Nodes {
		n.Learn(d)
	}
	c.Publish(d)
	if len(d.Replicas) == 1 {
		c.Until("the new range has a leader", func() bool {
			st, _ := c.Nodes[base.NodeID(d.Replicas[0].NodeId)].Store.State(base.RangeID(d.RangeId))
			return st.Role == raftgroup.Leader
		})
	}
}

// Encode returns the wire format of m.
func Encode(m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	if err != nil {
		panic(err) // no message of a test is invalid
	}
	return raw
}

// Put returns a command that writes a key.
func Put(key, value string) *kvpb.Command {
	return &kvpb.Command{Body: &kvpb.Command_Put{Put: Encode(&pb.PutRequest{Key: []byte(key), Value: []byte(value)})}}
}

// Put writes a key through this node, and returns the revision.
func (n *Node) Put(ctx context.Context, ks base.KeyspaceID, key, value string) (int64, error) {
	m, err := n.Write(ctx, ks, []byte(key), Put(key, value))
	if err != nil {
		return 0, err
	}
	return m.(*pb.PutResponse).Header.GetRevision(), nil
}

// Get reads a key through this node. A missing key has an empty value.
func (n *Node) Get(ctx context.Context, ks base.KeyspaceID, key string) (string, error) {
	resp, err := n.Range(ctx, ks, &pb.RangeRequest{Key: []byte(key)})
	if err != nil || len(resp.Kvs) == 0 {
		return "", err
	}
	return string(resp.Kvs[0].Value), nil
}

// records implements router.Nodes.
type records []*metapb.NodeRecord

func (r records) Nodes() []*metapb.NodeRecord { return r }
