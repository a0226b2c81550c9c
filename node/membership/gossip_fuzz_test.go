package membership

import (
	"math"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Whatever bytes arrive, a node accepts only valid entries, keeps its own entry, and answers with valid frames.
func FuzzGossip(f *testing.F) {
	version := func(id uint64) *kvpb.GossipVersion {
		return &kvpb.GossipVersion{NodeId: id, Incarnation: 2, Seq: 3}
	}
	for _, g := range []*kvpb.Gossip{
		{},
		{Sum: 7},
		{
			Entries: []*kvpb.GossipEntry{
				{
					Version: version(3),
					Address: "c:1",
					Record:  &metapb.NodeRecord{NodeId: 3},
				},
			},
		},
		{Entries: []*kvpb.GossipEntry{{Version: version(3), Address: "c:1", Record: &metapb.NodeRecord{NodeId: 4}}}},
		{Entries: []*kvpb.GossipEntry{{Version: version(3), Address: ":1"}}},
		{Entries: []*kvpb.GossipEntry{{}, nil}},
		{DigestTo: math.MaxUint64, Digest: []*kvpb.GossipVersion{version(1), version(2), version(9)}},
		{DigestFrom: 5, DigestTo: 3, Digest: []*kvpb.GossipVersion{version(4)}},
		{DigestTo: 9, Digest: []*kvpb.GossipVersion{version(2), version(2)}},
		{Sum: 1, DigestTo: 9, Wants: []uint64{0, 1, 2, 2, 99}},
	} {
		b, err := proto.Marshal(g)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		g := &kvpb.Gossip{}
		if proto.Unmarshal(b, g) != nil || validateFrame(g) != nil {
			return
		}
		s := newAnnounced(1, 1)
		exchange(t, newAnnounced(2, 1), s, false)
		s.forget(5)
		own := proto.CloneOf(s.own)
		answer, news := s.receive(g)
		s.checkInvariants(t)
		if !proto.Equal(own, s.own) || s.entries[1] != s.own || s.entries[5] != nil {
			t.Fatalf("after %v: the own entry has changed, or that of a forgotten node has returned", g)
		}
		for _, e := range news {
			if err := checkEntry(e); err != nil {
				t.Fatal(err)
			}
		}
		if answer != nil {
			checkFrame(t, answer)
		}
		checkFrame(t, s.firstFrame(false))
	})
}
