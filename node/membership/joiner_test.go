package membership

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node/sysrecords"
)

// cluster starts a cluster of n machines with the node ids 1 to n.
func (w *world) cluster(n int) []*machine {
	w.t.Helper()
	ms := w.machines(n)
	for i, m := range ms {
		if i > 0 {
			m.cfg = JoinConfig{Addresses: addresses(ms[:1])}
		}
		m.start()
		if i == 0 {
			if _, err := m.init(); err != nil {
				w.t.Fatal(err)
			}
		}
		m.mustEnter()
		if _, err := m.announce(); err != nil {
			w.t.Fatal(err)
		}
	}
	return ms
}

// newcomer returns a machine with the addresses of others to join.
func (w *world) newcomer(via ...*machine) *machine {
	m := w.machines(1)[0]
	m.cfg = JoinConfig{Addresses: addresses(via)}
	return m
}

func (m *machine) record(t *testing.T, id uint64) *metapb.NodeRecord {
	t.Helper()
	nodes, err := sysrecords.Nodes(t.Context(), m)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		if n.NodeId == id {
			return n
		}
	}
	t.Fatalf("sys has no record of node %d, only %v", id, nodes)
	return nil
}

func TestConcurrentJoins(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	ms := w.machines(8)
	for _, m := range ms {
		m.cfg = JoinConfig{Addresses: append(addresses(ms), first.address)}
		m.start()
	}
	all := append(ms, first)
	oneCluster(t, all)
	for _, m := range ms {
		if len(m.store.book.Nodes) < 2 {
			t.Errorf("address book of %s: got %d nodes, want at least 2", m.address, len(m.store.book.Nodes))
		}
	}
}

func TestJoinIsIdempotent(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	m := w.newcomer(first)
	m.store.failAt = 1 // the process ends before it stores the response
	m.start()
	<-m.store.crashed
	m.stop()
	m.start()
	if id := m.mustEnter(); id.NodeId != 2 {
		t.Errorf("joined as node %d the second time, want 2", id.NodeId)
	}
	if nodes, err := sysrecords.Nodes(t.Context(), first); err != nil || len(nodes) != 2 {
		t.Errorf("got %d node records, error %v; want 2", len(nodes), err)
	}
}

func TestJoinAfterAmbiguousWrite(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	w.sys(first.store.id.ClusterId).ambiguous = 1
	m := w.newcomer(first)
	m.start()
	if id := m.mustEnter(); id.NodeId != 2 {
		t.Errorf("joined as node %d, want 2", id.NodeId)
	}
	next := w.newcomer(first)
	next.start()
	if id := next.mustEnter(); id.NodeId != 3 {
		t.Errorf("the next joined as node %d, want 3", id.NodeId)
	}
}

func TestJoinOnlyItself(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.cfg = JoinConfig{Addresses: []string{m.address, m.address}}
	m.start()
	wantRefused(t, m.wait().err, "all addresses in --join lead to this node")
}

func TestJoinTwoClusters(t *testing.T) {
	w := newWorld(t)
	a, b := w.cluster(1)[0], w.cluster(1)[0]
	m := w.newcomer(a, b)
	m.start()
	wantRefused(t, m.wait().err, "--join has nodes of two clusters")
}

func TestStoreOfAnotherClusterIsRefused(t *testing.T) {
	w := newWorld(t)
	a, b := w.cluster(2), w.cluster(1)[0]
	a[1].stop()
	a[1].cfg = JoinConfig{Addresses: addresses([]*machine{b})}
	a[1].start()
	a[1].mustEnter()
	_, err := a[1].announce()
	wantRefused(t, err, "listed in --join, belongs to cluster")

	// A member of the other cluster refuses the node, too.
	_, err = b.registrar.Announce(t.Context(), &clusterpb.AnnounceRequest{ClusterId: a[0].store.id.ClusterId,
		Node: a[1].joiner.self()})
	wantRefused(t, err, "the store belongs to cluster")
	_, err = b.registrar.Join(t.Context(), &clusterpb.JoinRequest{Node: a[1].joiner.self()})
	wantRefused(t, err, "belongs to cluster")
}

// A node announces itself again when its heartbeats get no answer. Another cluster may have taken an old address of
// --join by then.
func TestServingNodeIgnoresAnotherCluster(t *testing.T) {
	w := newWorld(t)
	a, b := w.cluster(2), w.cluster(1)[0]
	b.stop()
	a[1].stop()
	a[1].cfg = JoinConfig{Addresses: []string{b.address}}
	a[1].start()
	a[1].mustEnter()
	book := func() []*metapb.NodeRecord { return []*metapb.NodeRecord{a[0].record(t, 1)} }
	if _, err := a[1].joiner.AnnounceSelf(t.Context(), book, a[1].registrar.Announce); err != nil {
		t.Fatal(err)
	}
	b.start()
	b.mustEnter()
	if _, err := a[1].joiner.AnnounceSelf(t.Context(), book, a[1].registrar.Announce); err != nil {
		t.Errorf("second announcement: got %v, want no error", err)
	}
}

// A member that restarts does not wait for an address that accepts connections and never answers, whether it is from
// --join or from a record.
func TestRestartDoesNotWaitForSilentAddress(t *testing.T) {
	w := newWorld(t)
	a := w.cluster(2)
	a[1].stop()
	mute, err := net.Listen("tcp", freeport.Address(t)) // accepts connections, and never answers
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = mute.Close() }()
	a[1].cfg = JoinConfig{Addresses: []string{mute.Addr().String(), a[0].address}, ProbeTimeout: time.Minute}
	a[1].start()
	a[1].mustEnter()
	known := func() []*metapb.NodeRecord {
		return []*metapb.NodeRecord{
			{NodeId: 3, Address: mute.Addr().String(), State: metapb.NodeState_NODE_STATE_ACTIVE},
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if _, err := a[1].joiner.AnnounceSelf(ctx, known, a[1].registrar.Announce); err != nil {
		t.Fatalf("announcement with a silent address: got error %v", err)
	}
	// A node of another cluster that answers is still an error.
	b := w.cluster(1)[0]
	a[1].stop()
	a[1].cfg.Addresses = append(a[1].cfg.Addresses, b.address)
	a[1].start()
	a[1].mustEnter()
	_, err = a[1].announce()
	wantRefused(t, err, "--join has nodes of two clusters")
}

func TestRunningCopyOfStoreIsRefused(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	twin := w.newcomer(first)
	twin.start()
	twin.mustEnter()
	copied := w.newcomer(first, twin)
	copied.store.id = &metapb.StoreIdentity{StoreUuid: twin.store.id.StoreUuid, Format: 1}
	copied.start()
	wantRefused(t, copied.wait().err, "has the same store")
}

func TestAddressOfAMemberIsRefused(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(2)
	m := w.newcomer(ms[0])
	m.cfg.Self = &metapb.NodeRecord{Address: ms[1].address, Version: base.Release}
	m.start()
	wantRefused(t, m.wait().err, "is in use by n2")
}

func TestAddressOfAnotherNodeIsRefused(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	idle := w.newcomer()
	idle.start()
	m := w.newcomer(first)
	m.cfg.Self = &metapb.NodeRecord{Address: idle.address, Version: base.Release}
	m.start()
	wantRefused(t, m.wait().err, "another node responds at address")
}

func TestUnreachableAddressIsRefused(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	address := freeport.Address(t)
	m := w.newcomer(first)
	m.cfg.Self = &metapb.NodeRecord{Address: address, Version: base.Release}
	m.start()
	wantRefused(t, m.wait().err, "n1 cannot reach the advertised address "+address)
}

func TestSilentAddressIsProbedAgain(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	paused := w.newcomer(first) // its kernel accepts connections, but it does not serve yet
	self := &metapb.NodeRecord{Address: paused.address, Version: base.Release, StoreUuid: paused.store.id.StoreUuid}
	if _, err := first.registrar.Join(t.Context(), &clusterpb.JoinRequest{Node: self}); err == nil || isRefused(err) {
		t.Fatalf("while the node is paused: got %v, want an error after which it tries again", err)
	}
	paused.start()
	paused.mustEnter()
}

func TestCheckAddress(t *testing.T) {
	for _, a := range []string{"", "host", ":7400", "0.0.0.0:7400", "[::]:7400", "host:0", "host:65536", "host:http"} {
		if err := CheckAddress(a); err == nil {
			t.Errorf("CheckAddress(%q): got no error", a)
		}
	}
	for _, a := range []string{"host:7400", "10.0.0.1:1", "[fd00::1]:65535"} {
		if err := CheckAddress(a); err != nil {
			t.Errorf("CheckAddress(%q): got error %v", a, err)
		}
	}
}

func TestReplaceLostStore(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(3)
	lost := ms[2]
	lost.stop()
	old := lost.store
	lost.store = newMemStore()
	lost.start()
	wantRefused(t, lost.wait().err, "--replace-lost")
	lost.stop()

	lost.cfg.ReplaceLost, lost.cfg.LostNode = true, "n2"
	lost.start()
	wantRefused(t, lost.wait().err, "belongs to n3, and not to n2")
	lost.stop()

	lost.cfg.LostNode = "n3"
	lost.start()
	if id := lost.mustEnter(); id.NodeId != 4 {
		t.Errorf("joined as node %d, want 4", id.NodeId)
	}
	if _, err := lost.announce(); err != nil {
		t.Fatal(err)
	}
	if st := ms[0].record(t, 3).State; st != metapb.NodeState_NODE_STATE_REPLACED {
		t.Errorf("state of node 3: got %v, want REPLACED", st)
	}
	lost.stop()

	// The old store returns.
	lost.cfg.ReplaceLost = false
	lost.store = old
	lost.start()
	lost.mustEnter()
	_, err := lost.announce()
	wantRefused(t, err, "can never return")
}

func TestVersionCompatibility(t *testing.T) {
	w := newWorld(t)
	m := w.newcomer(w.cluster(1)...)
	m.cfg.Self = &metapb.NodeRecord{Address: m.address, Version: "9.9.9"}
	m.start()
	wantRefused(t, m.wait().err, "too new for a cluster of version")
}

func TestAnnounceUpdatesRecord(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(2)
	for i, m := range ms {
		rec := ms[0].record(t, uint64(i+1))
		if rec.State != metapb.NodeState_NODE_STATE_ACTIVE || rec.Address != m.address || rec.Incarnation != 1 {
			t.Errorf("record after the first start: got %v, want active at %s", rec, m.address)
		}
	}
	moved, previous := ms[1], ms[1].address
	moved.stop()
	relisten(t, moved)
	moved.start()
	moved.mustEnter()
	resp, err := moved.announce()
	if err != nil {
		t.Fatal(err)
	}
	rec := ms[0].record(t, 2)
	if rec.Address != moved.address || rec.Incarnation != 2 || rec.State != metapb.NodeState_NODE_STATE_ACTIVE {
		t.Errorf("record after a start at another address: got %v, want active at %s", rec, moved.address)
	}
	if len(resp.Nodes) != 2 || resp.Nodes[1].Address != moved.address || resp.Root.GetRangeId() == 0 {
		t.Errorf("response to the announcement: got %v, want both nodes and the root range", resp)
	}
	// Another node can use the old address.
	next := w.newcomer(ms[0])
	next.address, next.listener = previous, nil
	next.start()
	if id := next.mustEnter(); id.NodeId != 3 {
		t.Errorf("joined as node %d, want 3", id.NodeId)
	}
}

// relisten moves a stopped machine to a free address.
func relisten(t *testing.T, m *machine) {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	m.address, m.listener = l.Addr().String(), l
}

func TestAnnounceRefusals(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(2)
	announce := func(change func(*clusterpb.AnnounceRequest)) error {
		node := ms[1].joiner.self()
		node.NodeId, node.Incarnation = 2, 5
		req := &clusterpb.AnnounceRequest{ClusterId: ms[0].store.id.ClusterId, Node: node}
		change(req)
		_, err := ms[0].registrar.Announce(t.Context(), req)
		return err
	}
	if err := announce(func(*clusterpb.AnnounceRequest) {}); err != nil {
		t.Fatal(err)
	}
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) { r.Node.Incarnation = 4 }),
		"older copy of the store of n2")
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) { r.Node.NodeId = 9 }), "has no record")
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) {
		r.Node.StoreUuid = ms[0].store.id.StoreUuid
	}), "has another store")
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) { r.Node.Address = ms[0].address }), "is in use by n1")
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) { r.Node.Address = "0.0.0.0:1" }), "--advertise")
	wantRefused(t, announce(func(r *clusterpb.AnnounceRequest) { r.Node.StoreUuid = nil }), "uuid")
}

func TestOnlyMembersAdmitNodes(t *testing.T) {
	ms := newWorld(t).machines(2)
	for _, m := range ms {
		m.start()
	}
	if _, err := ms[0].registrar.Join(t.Context(), &clusterpb.JoinRequest{
		Node: ms[1].joiner.self(),
	}); err != ErrNotInitialised {
		t.Errorf("Join: got error %v, want %v", err, ErrNotInitialised)
	}
	if _, err := ms[0].registrar.Announce(t.Context(), &clusterpb.AnnounceRequest{}); err != ErrNotInitialised {
		t.Errorf("Announce: got error %v, want %v", err, ErrNotInitialised)
	}
}

func TestReplaceLostRefusesAddressOfRunningNode(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	address := first.address
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			m := &machine{world: w, address: address, store: newMemStore()}
			e, err := NewJoiner(JoinConfig{
				Store: m.store,
				Self:  &metapb.NodeRecord{Address: address, Version: base.Release},
			})
			if err != nil {
				t.Error(err)
				return
			}
			_, err = first.registrar.Join(t.Context(), &clusterpb.JoinRequest{Node: e.self(), ReplaceLost: true})
			wantRefused(t, err, "is in use by n1")
		})
	}
	wg.Wait()
}

func TestJoinConfigReportsAllErrors(t *testing.T) {
	_, err := NewJoiner(JoinConfig{Store: newMemStore(), Self: &metapb.NodeRecord{Address: ":1", Version: "x"},
		Addresses: []string{"nowhere"}, Expect: -1})
	for _, part := range []string{
		"advertised address", "MAJOR.MINOR.PATCH", "--join: invalid address", "--bootstrap-expect -1",
	} {
		if err == nil || !contains(err, part) {
			t.Errorf("got error %v, want one with %q", err, part)
		}
	}
}
