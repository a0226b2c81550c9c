package membership

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/transport"
)

// member is a node that only gossips, over the real transport.
type member struct {
	t       *testing.T
	id      base.NodeID
	address string
	gossip  *Gossip
	stop    func()

	mu      sync.Mutex
	known   map[base.NodeID]*metapb.NodeRecord
	changed chan struct{} // capacity 1: known has changed
	down    chan error    // reasons why a peer is unreachable
	seeks   chan struct{} // calls of Seek
}

// newMember starts a node of a cluster at a free address. It knows the addresses of others.
func newMember(t *testing.T, cluster uint64, id base.NodeID, inc base.Incarnation, others ...*member) *member {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	must(t, err)
	m := &member{
		t:       t,
		id:      id,
		address: l.Addr().String(),
		known:   make(map[base.NodeID]*metapb.NodeRecord),
		changed: make(chan struct{}, 1),
		down:    make(chan error, 100),
		seeks:   make(chan struct{}, 100),
	}
	for _, o := range append(others, m) {
		m.known[o.id] = &metapb.NodeRecord{NodeId: uint64(o.id), Address: o.address}
	}
	tr, err := transport.NewGRPC(transport.GRPCConfig{
		ClusterID:   cluster,
		Node:        id,
		Incarnation: inc,
		Address:     m.address,
		Resolver:    m,
	})
	must(t, err)
	m.gossip, err = NewGossip(GossipConfig{
		Node: id, Incarnation: inc, Address: m.address, Version: "1.0.0", Transport: tr, Host: m, Seed: uint64(id),
		Interval: 20 * time.Millisecond, UrgentInterval: 5 * time.Millisecond, Silence: time.Second,
	})
	must(t, err)
	tr.Handle(m)
	s := grpc.NewServer()
	tr.Serve(s)
	served := make(chan struct{})
	go func() {
		defer close(served)
		_ = s.Serve(l) // returns after Stop
	}()
	m.gossip.Start()
	m.stop = sync.OnceFunc(func() {
		m.gossip.Stop()
		s.Stop()
		tr.Close()
		<-served
	})
	t.Cleanup(m.stop)
	return m
}

// Nodes implements GossipHost.
func (m *member) Nodes() []*metapb.NodeRecord {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.SortedFunc(maps.Values(m.known), func(a, b *metapb.NodeRecord) int {
		return cmp.Compare(a.NodeId, b.NodeId)
	})
}

// OwnRecord implements GossipHost.
func (m *member) OwnRecord() *metapb.NodeRecord {
	return &metapb.NodeRecord{NodeId: uint64(m.id), Generation: 7}
}

// OnNodeInfo implements GossipHost.
func (m *member) OnNodeInfo(id base.NodeID, inc base.Incarnation, address string, _ *metapb.NodeRecord) {
	m.mu.Lock()
	if old := m.known[id]; old == nil || old.Incarnation < uint64(inc) {
		m.known[id] = &metapb.NodeRecord{NodeId: uint64(id), Incarnation: uint64(inc), Address: address}
	}
	m.mu.Unlock()
	select {
	case m.changed <- struct{}{}:
	default:
	}
	m.gossip.Wake()
}

// Seek implements GossipHost.
func (m *member) Seek(context.Context) { m.seeks <- struct{}{} }

// until waits for a condition on what m has learned.
func (m *member) until(condition string, f func() bool) {
	m.t.Helper()
	limit := time.NewTimer(20 * time.Second)
	defer limit.Stop()
	again := time.NewTicker(20 * time.Millisecond) // new loads have no event
	defer again.Stop()
	for !f() {
		select {
		case <-m.changed:
		case <-again.C:
		case <-limit.C:
			m.t.Fatalf("%s: not true within 20 s: %s; it knows the nodes %v", m.id, condition, m.Nodes())
		}
	}
}

func (m *member) knows(o *member) bool {
	a, _ := m.Address(o.id)
	return a == o.address
}

// Address implements transport.Resolver.
func (m *member) Address(id base.NodeID) (string, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r, ok := m.known[id]
	return r.GetAddress(), ok
}

// HandleFrame implements transport.Handler.
func (m *member) HandleFrame(from base.NodeID, class transport.Class, frame []byte) {
	f := &kvpb.SupportFrame{}
	if err := proto.Unmarshal(frame, f); err != nil || class != transport.Support {
		m.t.Errorf("frame from %s: got class %d, error %v; want class %d", from, class, err, transport.Support)
		return
	}
	if err := m.gossip.Handle(from, f.Gossip); err != nil {
		m.t.Error(err)
	}
}

// HandleStream implements transport.Handler.
func (m *member) HandleStream(context.Context, base.NodeID, transport.StreamKind, transport.Stream) error {
	return nil
}

// PeerAddress implements transport.Handler.
func (m *member) PeerAddress(id base.NodeID, inc base.Incarnation, address string) {
	m.OnNodeInfo(id, inc, address, nil)
}

// PeerDown implements transport.Handler.
func (m *member) PeerDown(_ base.NodeID, reason error) {
	select {
	case m.down <- reason:
	default:
	}
}

// PeerUp implements transport.Handler.
func (m *member) PeerUp(base.NodeID) {}

// Each node starts with the addresses of a few others, and learns the addresses of all. No range is needed for that.
func TestGossipReachesAllNodes(t *testing.T) {
	var ms []*member
	for i := range 7 {
		ms = append(ms, newMember(t, 1, base.NodeID(i+1), 1, ms[max(0, i-1):]...))
	}
	for _, m := range ms {
		for _, o := range ms {
			m.until(fmt.Sprintf("it knows the address of %s", o.id), func() bool {
				return m.knows(o)
			})
		}
	}
	// n4 restarts at another address, and knows only one node.
	ms[3].stop()
	ms[3] = newMember(t, 1, 4, 2, ms[6])
	for _, m := range ms {
		m.until("it knows the new address of n4", func() bool { return m.knows(ms[3]) })
		ms[3].until(fmt.Sprintf("it knows the address of %s", m.id), func() bool { return ms[3].knows(m) })
	}
}

// Node ids are not unique between clusters.
func TestGossipOfAnotherClusterIsRefused(t *testing.T) {
	ours := newMember(t, 1, 1, 1)
	foreign := newMember(t, 2, 2, 9, ours)
	for range 2 { // after the second refusal, the frames that were queued before it are lost
		if err := await(t, foreign.down); !strings.Contains(err.Error(), "n2 belongs to cluster 2") {
			t.Errorf("foreign node: got error %v, want one with %q", err, "n2 belongs to cluster 2")
		}
	}
	if nodes := ours.Nodes(); len(nodes) != 1 {
		t.Errorf("after gossip of another cluster: got nodes %v, want only its own record", nodes)
	}
}

// A node that hears no other looks for addresses elsewhere, repeatedly.
func TestGossipSeeksAddressesAfterSilence(t *testing.T) {
	down := &member{id: 2, address: "127.0.0.1:1"}
	alone := newMember(t, 1, 1, 1, down)
	await(t, alone.seeks)
	await(t, alone.seeks)
	alone.stop()
	one := newMember(t, 1, 3, 1)
	other := newMember(t, 1, 4, 1, one)
	one.until("it knows the address of n4", func() bool { return one.knows(other) })
	only := newMember(t, 1, 5, 1)
	select {
	case <-only.seeks:
		t.Error("the only node of a cluster looks for others")
	case <-one.seeks:
		t.Error("a node that hears another looks for more addresses")
	case <-time.After(5 * time.Second / 2): // more than two times Silence
	}
}

// Frames that exceed the inbox are dropped. Invalid ones are refused.
func TestHandleDoesNotBlock(t *testing.T) {
	g, err := NewGossip(GossipConfig{
		Node:        1,
		Incarnation: 1,
		Address:     "a:1",
		Transport:   &transport.GRPC{},
		Host:        &member{},
	})
	must(t, err)
	for range 3 * gossipInbox {
		must(t, g.Handle(2, &kvpb.Gossip{Sum: 1}))
		g.Meet(2)
	}
	bad := &kvpb.Gossip{
		Entries: []*kvpb.GossipEntry{
			{Version: &kvpb.GossipVersion{NodeId: 2, Incarnation: 1, Seq: 1}, Address: "nowhere"},
		},
	}
	if err := g.Handle(2, bad); err == nil || !strings.Contains(err.Error(), "gossip from n2") {
		t.Errorf("invalid address: got error %v, want one with %q", err, "gossip from n2")
	}
	if _, err := NewGossip(GossipConfig{}); err == nil {
		t.Error("NewGossip without a configuration: got no error")
	}
}
