package transport_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/transport"
	"github.com/cairndb/cairn/transport/transporttest"
)

// oneStart is a StartChecker that admits only the start with its id.
type oneStart struct {
	id     uint64
	judged chan uint64 // own starts, as recorded by peers
}

func (w oneStart) Newest(base.NodeID) *metapb.Start { return &metapb.Start{Count: 5, Id: w.id} }

func (w oneStart) Admit(_ base.NodeID, l *metapb.Lineage) error {
	if l.Ids[0] != w.id {
		return errors.New("stale copy")
	}
	return nil
}

func (w oneStart) Judge(_ base.NodeID, s *metapb.Start) error {
	w.judged <- s.GetId()
	return nil
}

// until waits until ok holds.
func until(t *testing.T, what string, ok func() bool) {
	t.Helper()
	deadline := time.NewTimer(20 * time.Second)
	defer deadline.Stop()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for !ok() {
		select {
		case <-tick.C:
		case <-deadline.C:
			t.Fatalf("timeout after 20 s: %s", what)
		}
	}
}

// A node on a stale copy must learn the start that it lacks from the peer's stream, and from the rejection of its own
// stream. None of its frames may be handled.
func TestStaleCopyLearnsMissingStart(t *testing.T) {
	book := &addresses{byNode: make(map[base.NodeID]string)}
	received := transporttest.NewRecorder()
	stale, current := oneStart{77, make(chan uint64, 100)}, oneStart{77, make(chan uint64, 100)}
	a := startWith(t, book, transport.GRPCConfig{
		Node: 1, Incarnation: 5, Starts: stale, Lineage: &metapb.Lineage{Count: 5, Ids: []uint64{66}},
	}, transporttest.NewRecorder())
	b := startWith(t, book, transport.GRPCConfig{
		Node: 2, Incarnation: 5, Starts: current, Lineage: &metapb.Lineage{Count: 5, Ids: []uint64{77}},
	}, received)
	for _, send := range []struct {
		from *member
		to   base.NodeID
	}{{a, 2}, {b, 1}} {
		if err := send.from.transport.Send(send.to, transport.Raft, []byte("vote")); err != nil {
			t.Fatal(err)
		}
		select {
		case id := <-stale.judged:
			if id != 77 {
				t.Errorf("got start %d, want 77", id)
			}
		case <-time.After(20 * time.Second):
			t.Fatal("timeout: the stale copy received no start")
		}
	}
	if n := received.Frames(transport.Raft); n != 0 {
		t.Errorf("got %d frames from the stale copy, want 0", n)
	}
}

// A clone of the whole cluster has recorded starts that happened only there. A node that rejects the clone must not
// consider itself a stale copy.
func TestRecordsOfStaleCopyAreIgnored(t *testing.T) {
	book := &addresses{byNode: make(map[base.NodeID]string)}
	clone, original := oneStart{88, make(chan uint64, 100)}, oneStart{77, make(chan uint64, 100)}
	a := startWith(t, book, transport.GRPCConfig{
		Node: 1, Incarnation: 5, Starts: clone, Lineage: &metapb.Lineage{Count: 5, Ids: []uint64{66}},
	}, transporttest.NewRecorder())
	startWith(t, book, transport.GRPCConfig{
		Node: 2, Incarnation: 5, Starts: original, Lineage: &metapb.Lineage{Count: 5, Ids: []uint64{77}},
	}, transporttest.NewRecorder())
	if err := a.transport.Send(2, transport.Raft, []byte("vote")); err != nil {
		t.Fatal(err)
	}
	select {
	case <-clone.judged:
	case <-time.After(20 * time.Second):
		t.Fatal("timeout: the clone received no start")
	}
	if len(original.judged) > 0 {
		t.Errorf("the original compared itself with start %d of the clone", <-original.judged)
	}
}

// The sender of a removed node must exit, and start again if the node gets an address again.
func TestPeerWithoutAddressIsForgotten(t *testing.T) {
	book := &addresses{byNode: make(map[base.NodeID]string)}
	two := transporttest.NewRecorder()
	a, b := start(t, book, 1, 1, transporttest.NewRecorder()), start(t, book, 2, 1, two)
	send := func() error { return a.transport.Send(2, transport.Raft, []byte("x")) }
	if err := send(); err != nil {
		t.Fatal(err)
	}
	until(t, "wait for the frame", func() bool { return two.Frames(transport.Raft) == 1 })
	address := book.byNode[2]
	book.set(2, "")
	b.stop()
	until(t, "forget the peer", func() bool { return len(a.transport.Peers()) == 0 })
	if err := send(); !errors.Is(err, transport.ErrUnreachable) || !strings.Contains(err.Error(), "unknown address") {
		t.Errorf("got %v, want ErrUnreachable with an unknown address", err)
	}
	book.set(2, address)
	until(t, "send to the new address", func() bool { return send() == nil })
}
