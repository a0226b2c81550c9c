package membership

import (
	"net"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// clone returns a copy of the store of a stopped machine.
func (s *memStore) clone() *memStore {
	c := newMemStore()
	c.id, c.consent, c.book = proto.CloneOf(s.id), s.consent, s.book
	return c
}

// restart starts a machine and announces it.
func (m *machine) restart(t *testing.T) error {
	t.Helper()
	m.stop()
	m.start()
	m.mustEnter()
	_, err := m.announce()
	return err
}

func TestOlderCopyIsRefused(t *testing.T) {
	for _, startsOfCopy := range []int{1, 2, 3} { // fewer than the original, as many, more
		ms := newWorld(t).cluster(2)
		m := ms[1]
		m.stop()
		store, lineage := m.store.clone(), m.lineage
		for range 2 {
			if err := m.restart(t); err != nil {
				t.Fatal(err)
			}
		}
		m.stop()
		m.store, m.lineage = store, lineage
		for range startsOfCopy {
			wantRefused(t, m.restart(t), "older copy of the store of n2")
		}
	}
}

// A start that was never announced, or whose acknowledgement was lost, does not look like the start of a copy of the
// store.
func TestUnacknowledgedStartsAreKnown(t *testing.T) {
	ms := newWorld(t).cluster(2)
	m := ms[1]
	for range 3 {
		m.stop()
		m.start()
		m.mustEnter()
	}
	lost := &clusterpb.AnnounceRequest{ClusterId: m.store.id.ClusterId, Node: m.joiner.self(), Lineage: m.lineage}
	lost.Node.NodeId = 2
	if _, err := ms[0].registrar.Announce(t.Context(), lost); err != nil {
		t.Fatal(err)
	}
	if err := m.restart(t); err != nil {
		t.Errorf("start after an unacknowledged announcement: got error %v", err)
	}
}

// A copy that was taken before the store joined has no node id yet. It must not get the id of the node that joined with
// the original.
func TestCloneDoesNotJoinUnderTheSameID(t *testing.T) {
	w := newWorld(t)
	first := w.cluster(1)[0]
	m := w.newcomer(first)
	clone := w.newcomer(first)
	clone.store = m.store.clone()
	clone.store.id.StoreUuid = m.store.id.StoreUuid
	m.start()
	m.mustEnter()
	m.stop()
	clone.start()
	wantRefused(t, clone.wait().err, "older copy")
}

func TestNodesMaySwapAddresses(t *testing.T) {
	ms := newWorld(t).cluster(3)
	for _, m := range ms {
		m.stop()
	}
	ms[0].address, ms[1].address, ms[2].address = ms[1].address, ms[2].address, ms[0].address
	for _, m := range ms {
		m.start()
		m.mustEnter()
	}
	for i, m := range ms {
		if _, err := m.announce(); err != nil {
			t.Errorf("n%d at %s: %v", i+1, m.address, err)
		}
	}
	for i, m := range ms {
		if r := ms[0].record(t, uint64(i+1)); r.Address != m.address || r.State != metapb.NodeState_NODE_STATE_ACTIVE {
			t.Errorf("got %v, want active at %s", r, m.address)
		}
	}
}

// A node that is down loses its address to another one that the cluster knows. A new store at that address has to be
// confirmed, and then takes the place of the node that had it last.
func TestNodeThatIsDownLosesItsAddress(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(3)
	down, moved := ms[1], ms[2]
	down.stop()
	moved.stop()
	moved.address = down.address
	if err := moved.restart(t); err != nil {
		t.Fatal(err)
	}
	if r := ms[0].record(t, 2); r.Address != "" || r.State != metapb.NodeState_NODE_STATE_ACTIVE {
		t.Errorf("record of the former holder: got %v, want active without an address", r)
	}
	moved.stop()
	fresh := w.newcomer(ms[0])
	fresh.address, fresh.listener = moved.address, nil
	fresh.start()
	wantRefused(t, fresh.wait().err, "n3 had address")
	fresh.stop()
	fresh.cfg.ReplaceLost = true
	fresh.start()
	if id := fresh.mustEnter(); id.NodeId != 4 {
		t.Errorf("joined as node %d, want 4", id.NodeId)
	}
	if r := ms[0].record(t, 3); r.State != metapb.NodeState_NODE_STATE_REPLACED {
		t.Errorf("record of the last holder: got %v, want REPLACED", r)
	}
}

// A node whose address has a new name finds itself at the old one. Any other process there runs on a copy of its store.
func TestCheckAlone(t *testing.T) {
	ms := newWorld(t).cluster(2)
	m := ms[1]
	former := m.address
	_, port, err := net.SplitHostPort(former)
	if err != nil {
		t.Fatal(err)
	}
	m.stop()
	m.cfg.Self = &metapb.NodeRecord{Address: "localhost:" + port, Version: base.Release}
	m.start()
	if err := m.joiner.CheckAlone(t.Context(), former); err != nil {
		t.Errorf("only the node itself at its former address: got error %v", err)
	}
	second := &machine{world: m.world, store: m.store.clone(), lineage: m.lineage}
	second.store.id.StoreUuid = m.store.id.StoreUuid
	relisten(t, second)
	second.start()
	wantRefused(t, second.joiner.CheckAlone(t.Context(), former), "n2 is already running at "+former)
	m.stop()
	if err := second.joiner.CheckAlone(t.Context(), former); err != nil {
		t.Errorf("no node at the former address: got error %v", err)
	}
}
