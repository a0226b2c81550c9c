package raftgroup

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// TestConcurrentCandidatesAreLimited: when many ranges on all nodes are leaderless at once, each is led after about one
// election, and the number of concurrent candidates is limited.
func TestConcurrentCandidatesAreLimited(t *testing.T) {
	const many = 4 * candidatesPerLoop
	w := newLeaseWorld(t, nil)
	for _, n := range w.sorted() {
		for id := range base.RangeID(many) {
			w.placeOn(n, descriptor(1000+id, 1, 2, 3))
		}
		for id := range base.RangeID(many) {
			n.events.Admin = append(n.events.Admin, Admin{Range: 1000 + id, Start: true})
		}
		w.run(2 * time.Second) // alone, each candidate fails repeatedly
	}
	for began := w.now; ; {
		w.run(50 * time.Millisecond)
		led := 0
		for id := range base.RangeID(many) {
			if w.leader(1000+id) != nil {
				led++
			}
		}
		for _, n := range w.sorted() {
			if c := n.loop.candidates; c > candidatesPerLoop {
				t.Fatalf("n%d: got %d candidates, which exceeds the limit", n.id, c)
			}
		}
		if led == many {
			t.Logf("after %s", w.now.Sub(began))
			break
		}
		if w.now.Sub(began) > 10*time.Second {
			for _, n := range w.sorted() {
				t.Logf("n%d: %d candidates, %d queued", n.id, n.loop.candidates, len(n.loop.campaignQueue))
			}
			t.Fatalf("only %d of %d ranges are led", led, many)
		}
	}
}

// TestQueuedCandidatesWaitForLateVotes: when messages take longer than a candidate normally waits, the queued ones
// wait longer instead of campaigning again.
func TestQueuedCandidatesWaitForLateVotes(t *testing.T) {
	const many = 6 * candidatesPerLoop
	w := newLeaseWorld(t, nil)
	for id := base.RangeID(1000); id < 1000+many; id++ {
		for _, n := range w.sorted() {
			w.placeOn(n, descriptor(id, 1, 2, 3))
			if n.id != 3 {
				n.events.Admin = append(n.events.Admin, Admin{Range: id, Start: true})
			}
		}
	}
	w.nodes[3].stopped = true
	preVotes := 0
	for began := w.now; w.nodes[1].loop.leaders+w.nodes[2].loop.leaders < many; w.settle() {
		w.now = w.now.Add(70 * time.Millisecond)
		if w.now.Sub(began) > time.Minute {
			t.Fatal("some ranges have no leader after a minute")
		}
		for _, m := range w.wire {
			if m.ToNode != 3 && m.Raft.GetType() == raftpb.MsgPreVote {
				preVotes++
			}
		}
		for _, n := range w.sorted() {
			n.events.Durable = append(n.events.Durable, Durable{}) // so that it steps
		}
	}
	if preVotes >= 2*many {
		t.Errorf("got %d campaigns in %d ranges, want fewer than two in each", preVotes, many)
	}
}

// A message can load a new replica, and its timer can fire, before the loop receives its Admin event.
func TestRepeatedCampaignTakesOneSlot(t *testing.T) {
	l := newLone(t, nil)
	l.world.now = l.world.now.Add(3 * time.Second)
	l.step(Events{})
	if got := l.node.loop.candidates; got != 1 {
		t.Fatalf("after the election timeout: got %d candidates, want 1", got)
	}
	l.step(Events{Admin: []Admin{{Range: testRange, Initialized: true, Campaign: true}}})
	if got := l.node.loop.candidates; got != 1 {
		t.Errorf("after a request to campaign: got %d candidates, want 1", got)
	}
}

func TestStaleCopyAndWitnessCampaignLast(t *testing.T) {
	for id := range base.RangeID(3) {
		g := &group{id: id, fortification: fortification{replica: 1}}
		g.log.desc = descriptor(id, 1, 2, 3, 4)
		g.log.desc.Replicas[1].Kind = metapb.ReplicaKind_REPLICA_KIND_WITNESS
		g.log.desc.Replicas[3].Sync = metapb.SyncState_SYNC_STATE_IN_SYNC
		for want, replica := range []base.ReplicaID{4, 3, 2} {
			g.replica = replica
			if g.takeoverOrder() != want {
				t.Errorf("%s, replica %d: got position %d, want %d", id, replica, g.takeoverOrder(), want)
			}
		}
	}
}
