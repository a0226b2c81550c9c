package membership

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// newAnnounced returns the state of a node that knows its address.
func newAnnounced(id base.NodeID, inc base.Incarnation) *state {
	s := newState(id, inc)
	s.updateOwn(func(e *kvpb.GossipEntry) {
		e.Address, e.Binary = fmt.Sprintf("n%d-%d:1", id, inc), "1.0.0"
		e.Record = &metapb.NodeRecord{NodeId: uint64(id)}
	})
	return s
}

// exchange delivers a frame from a to b, and all answers. It returns the number of frames.
func exchange(t interface{ Fatalf(string, ...any) }, a, b *state, hurry bool) (frames int) {
	g := a.firstFrame(hurry)
	a.markSent(g)
	for to, from := b, a; g != nil; to, from = from, to {
		frames++
		if frames > 4 {
			t.Fatalf("exchange between n%d and n%d: got more than 4 frames", a.self, b.self)
		}
		checkFrame(t, g)
		g, _ = to.receive(g)
	}
	return frames
}

// checkFrame fails for a frame that another node would refuse.
func checkFrame(t interface{ Fatalf(string, ...any) }, g *kvpb.Gossip) {
	if err := validateFrame(g); err != nil {
		t.Fatalf("sent frame is invalid: %v", err)
	}
	if n := proto.Size(g); n > gossipFrameBytes+gossipEntryBytes+gossipDigest*40 {
		t.Fatalf("got a frame of %d bytes, want at most %d", n, gossipFrameBytes+gossipEntryBytes+gossipDigest*40)
	}
}

// checkInvariants fails if the checksum does not match the entries, or an unknown node has news.
func (s *state) checkInvariants(t interface{ Fatalf(string, ...any) }) {
	sum := uint64(0)
	for _, e := range s.entries {
		sum ^= hashVersion(e.Version)
	}
	if sum != s.sum {
		t.Fatalf("n%d: got checksum %x, want %x", s.self, s.sum, sum)
	}
	for id := range s.news {
		if s.entries[id] == nil {
			t.Fatalf("n%d has news of n%d, but no entry", s.self, id)
		}
	}
}

// quiet makes all entries old, so that they are not sent unasked.
func (s *state) quiet() *state {
	clear(s.news)
	return s
}

// Two nodes with equal entries exchange one small frame. Otherwise three more are enough, whichever node begins.
func TestExchangeSizes(t *testing.T) {
	a, b := newAnnounced(1, 1), newAnnounced(2, 1)
	if n := exchange(t, a, b, false); n > 4 || len(a.entries) != 2 || len(b.entries) != 2 {
		t.Fatalf("first exchange: got %d frames, %d entries on n1 and %d on n2; want at most 4, 2 and 2",
			n, len(a.entries), len(b.entries))
	}
	a.quiet()
	b.quiet()
	if n := exchange(t, a, b, false); n != 1 {
		t.Errorf("exchange of equal states: got %d frames, want 1", n)
	}
	if n := proto.Size(a.firstFrame(false)); n > 16 {
		t.Errorf("frame for equal states: got %d bytes, want at most 16", n)
	}
	// News is sent unasked, and not answered.
	a.updateOwn(func(e *kvpb.GossipEntry) { e.Address = "elsewhere:1" })
	if n := exchange(t, a, b, true); n != 1 || b.entries[1].Address != "elsewhere:1" {
		t.Errorf("exchange with news: got %d frames and address %q, want 1 and %q",
			n, b.entries[1].Address, "elsewhere:1")
	}
	// Both sides notice a missed change by the checksum.
	for _, begins := range []*state{a, b} {
		a.updateOwn(func(e *kvpb.GossipEntry) { e.Address = "x" + e.Address })
		a.quiet()
		other := b
		if begins == b {
			other = a
		}
		exchange(t, begins, other, false)
		if b.entries[1].Address != a.own.Address || a.sum != b.sum {
			t.Errorf("exchange started by n%d: got address %q on n2, want %q",
				begins.self, b.entries[1].Address, a.own.Address)
		}
	}
}

// An entry of a later start replaces all of earlier starts. No node changes the entry of another.
func TestLatestStartWins(t *testing.T) {
	b, old := newAnnounced(2, 1), newAnnounced(1, 1)
	for range 5 {
		old.updateOwn(func(e *kvpb.GossipEntry) { e.Address = "x" + e.Address })
	}
	exchange(t, old, b, false)
	again := newAnnounced(1, 2)
	exchange(t, again, b, false)
	if got := b.entries[1]; got.Address != "n1-2:1" || again.own.Version.Seq != 1 ||
		!proto.Equal(again.entries[1], again.own) {
		t.Errorf("entry of n1: got %v on n2, want %v", got, again.own)
	}
	exchange(t, old, b, false) // a delayed frame of the earlier start
	if got := b.entries[1]; got.Address != "n1-2:1" {
		t.Errorf("entry of n1 after a delayed frame: got %v, want %v", got, again.own)
	}
}

// The entry of a removed node does not return from nodes that still have it.
func TestForgottenNodeDoesNotReturn(t *testing.T) {
	a, b, c := newAnnounced(1, 1), newAnnounced(2, 1), newAnnounced(3, 1)
	exchange(t, c, a, false)
	exchange(t, c, b, false)
	a.forget(3)
	exchange(t, b, a, false)
	exchange(t, a, b, false)
	if a.entries[3] != nil || b.entries[3] == nil {
		t.Fatalf("entries of n3: got %v on n1 and %v on n2, want none on n1, which forgot it, and one on n2",
			a.entries[3], b.entries[3])
	}
	a.checkInvariants(t)
	b.forget(3)
	a.forget(1) // no effect on its own entry
	exchange(t, a, b, false)
	if a.quiet().sum != b.quiet().sum || a.entries[1] == nil {
		t.Errorf(
			"after both nodes forgot n3: got checksums %x and %x, own entry %v; want equal ones, and the own entry",
			a.sum, b.sum, a.entries[1])
	}
}

// Frames are lost, delayed and repeated, while nodes change and restart. Afterwards, a few rounds without loss make all
// states equal, and no entries are sent any more.
func TestGossipConverges(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := rapid.IntRange(2, 9).Draw(t, "nodes")
		starts := make([]base.Incarnation, n)
		nodes := make([]*state, n)
		for i := range nodes {
			starts[i] = 1
			nodes[i] = newAnnounced(base.NodeID(i+1), 1)
		}
		pick := rapid.IntRange(0, n-1)
		var sent []*kvpb.Gossip
		send := func(g *kvpb.Gossip) {
			checkFrame(t, g)
			if rapid.Bool().Draw(t, "delivered") {
				sent = append(sent, g)
			}
		}
		for range rapid.IntRange(0, 60).Draw(t, "steps") {
			i := pick.Draw(t, "node")
			switch rapid.IntRange(0, 5).Draw(t, "step") {
			case 0:
				nodes[i].updateOwn(func(e *kvpb.GossipEntry) {
					e.Address = fmt.Sprintf("a%d:1", rapid.IntRange(0, 9).Draw(t, "address"))
				})
			case 1: // a restart without entries
				starts[i]++
				nodes[i] = newAnnounced(base.NodeID(i+1), starts[i])
			case 2:
				g := nodes[i].firstFrame(rapid.Bool().Draw(t, "hurry"))
				nodes[i].markSent(g)
				send(g)
			default: // any frame arrives at any node, possibly again
				if len(sent) > 0 {
					if answer, _ := nodes[i].receive(
						sent[rapid.IntRange(0, len(sent)-1).Draw(t, "frame")]); answer != nil {
						send(answer)
					}
				}
			}
			nodes[i].checkInvariants(t)
		}
		for range 2 + n {
			for i, s := range nodes {
				for _, to := range partners(s.self, others(n, i)) {
					exchange(t, s, nodes[to-1], false)
				}
			}
		}
		for _, s := range nodes {
			if s.sum != nodes[0].sum || len(s.entries) != n || s.quiet().firstFrame(false).Entries != nil {
				t.Fatalf("entries: got %v on n%d, want those of n1: %v", s.entries, s.self, nodes[0].entries)
			}
			for _, o := range nodes {
				if !proto.Equal(s.entries[o.self], o.own) {
					t.Fatalf("entry of n%d: got %v on n%d, want %v", o.self, s.entries[o.self], s.self, o.own)
				}
			}
		}
	})
}

func others(n, but int) (ids []base.NodeID) {
	for i := range n {
		if i != but {
			ids = append(ids, base.NodeID(i+1))
		}
	}
	return ids
}

// Entries that do not fit into one frame take several exchanges.
func TestGossipOfManyNodes(t *testing.T) {
	a, b := newState(1, 1), newAnnounced(2, 1)
	a.updateOwn(func(e *kvpb.GossipEntry) { e.Address = "a:1" })
	n := 2*gossipDigest + 100
	for i := range n {
		s := newAnnounced(base.NodeID(i+3), 1)
		s.own.Record.Locality = []*metapb.LocalityTier{{Key: "zone", Value: "a long name of a zone, for large entries"}}
		a.put(s.own)
	}
	a.quiet()
	rounds := 0
	for ; a.sum != b.sum; rounds++ {
		if rounds > 200 {
			t.Fatalf("after %d exchanges: got %d entries on n2, want %d", rounds, len(b.entries), n)
		}
		exchange(t, b, a, false)
		exchange(t, a, b, false)
		b.quiet()
		a.quiet()
	}
	b.checkInvariants(t)
	t.Logf("%d entries in %d exchanges", n, 2*rounds)
	for len(a.entries) < gossipNodes {
		a.put(newAnnounced(base.NodeID(len(a.entries)+3), 1).own)
	}
	if a.isNews(newAnnounced(1<<40, 1).own) {
		t.Errorf("with %d entries: a new node was accepted, want it ignored", gossipNodes)
	}
}

// Each node has O(log n) partners, and reaches all nodes in O(log n) steps.
func TestPartnersReachAllNodes(t *testing.T) {
	for _, n := range []int{1, 2, 3, 5, 8, 13, 100, 1000} {
		reached := map[base.NodeID]bool{1: true}
		most, steps := 0, 0
		for last := 0; len(reached) != last; steps++ {
			last = len(reached)
			for _, id := range slices.Collect(maps.Keys(reached)) {
				ps := partners(id, others(n, int(id)-1))
				most = max(most, len(ps))
				for _, p := range ps {
					if p == id {
						t.Fatalf("%d nodes: n%d is its own partner", n, id)
					}
					if !slices.Contains(partners(p, others(n, int(p)-1)), id) {
						t.Fatalf("%d nodes: n%d has the partner n%d, but not the other way round", n, id, p)
					}
					reached[p] = true
				}
			}
		}
		bound := int(math.Ceil(math.Log2(float64(n)))) + 1
		if len(reached) != n || most > 2*bound || steps > bound+1 {
			t.Errorf("%d nodes: reached %d in %d steps with up to %d partners, want all in %d steps with up to %d",
				n, len(reached), steps, most, bound+1, 2*bound)
		}
	}
}
