package raftgroup

import (
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// newPatientWorld returns a world whose followers wait five seconds, and its leader. The range has hibernated if asked.
func newPatientWorld(t *testing.T, hibernated bool) (*leaseWorld, *testNode) {
	w := newLeaseWorld(t, func(c *Config) {
		if hibernated {
			c.HibernateAfter = 3 * time.Second
		}
	})
	w.failoverAfter = 5 * time.Second
	w.run(5 * time.Second)
	return w, w.leader(leaseRange)
}

// silence cuts a node off and withdraws its support, or reverts both.
func (w *leaseWorld) silence(l *testNode, silent bool) {
	for _, n := range w.others(l) {
		w.cut[[2]base.NodeID{l.id, n.id}], w.cut[[2]base.NodeID{n.id, l.id}] = silent, silent
		if silent {
			w.withdraw(n.id, l.id)
		} else {
			w.support(n.id, l.id)
		}
	}
}

func TestLeaderReturnsInItsTerm(t *testing.T) {
	for _, hibernated := range []bool{false, true} {
		w, l := newPatientWorld(t, hibernated)
		term := l.lastChange[leaseRange].Term
		w.silence(l, true)
		w.run(4900 * time.Millisecond)
		if w.leased(l) {
			t.Error("the leader has a lease without support")
		}
		w.silence(l, false)
		w.run(2 * time.Second)
		w.mustLead(t, l)
		if l.lastChange[leaseRange].Term != term {
			t.Errorf("got term %d, want %d", l.lastChange[leaseRange].Term, term)
		}
	}
}

func TestSilentLeaderIsReplacedAfterFailoverAfter(t *testing.T) {
	for _, hibernated := range []bool{false, true} {
		w, l := newPatientWorld(t, hibernated)
		w.silence(l, true)
		w.run(5200 * time.Millisecond)
		if next := w.leader(leaseRange); next == l || !w.leased(next) || l.lastChange[leaseRange].Role == Leader {
			t.Errorf("the leader was not replaced, or has not stepped down:\n%s", w.trace.String())
		}
	}
}

func TestTransferDoesNotProlongTermWithoutLease(t *testing.T) {
	w, l := newPatientWorld(t, false)
	w.silence(l, true)
	w.run(4900 * time.Millisecond)
	l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(w.others(l)[0].id)})
	w.run(300 * time.Millisecond)
	if l.lastChange[leaseRange].Role == Leader {
		t.Errorf("the leader has not stepped down:\n%s", w.trace.String())
	}
}

// A firewall resets the connections of a leader that is still running. That leader still waits in its old term when the
// nodes support it again.
func TestNewSupportAloneReturnsNoLease(t *testing.T) {
	w, l := newPatientWorld(t, false)
	w.silence(l, true)
	for _, n := range w.others(l) {
		n.events.Promised[0].Cause = support.Refused
	}
	w.run(200 * time.Millisecond)
	if w.leader(leaseRange) == l {
		t.Fatalf("the followers wait despite the resets:\n%s", w.trace.String())
	}
	for _, n := range w.others(l) {
		w.support(n.id, l.id)
	}
	w.run(time.Second)
	if w.leased(l) {
		t.Errorf("two leaders have a lease:\n%s", w.trace.String())
	}
}

func TestLeaderThatIsMostlyAbsentIsReplaced(t *testing.T) {
	for present, wantReplaced := range map[time.Duration]bool{2 * time.Second: true, 4 * time.Second: false} {
		w, l := newPatientWorld(t, false)
		for range 10 {
			w.silence(l, true)
			w.run(3 * time.Second)
			w.silence(l, false)
			w.run(present)
		}
		if replaced := w.leader(leaseRange) != l; replaced != wantReplaced {
			t.Errorf("absent for 3s and present for %s: got replaced %t, want %t", present, replaced, wantReplaced)
		}
	}
}

func TestLeaderWithSupportButNoResponsesStepsDownLater(t *testing.T) {
	w, l := newPatientWorld(t, false)
	for _, n := range w.others(l) {
		w.cut[[2]base.NodeID{n.id, l.id}] = true
	}
	w.propose(l, leaseRange, "unanswered", nil)
	w.run(5 * time.Second)
	w.mustLead(t, l)
	w.run(3 * time.Second)
	if w.leader(leaseRange) == l {
		t.Errorf("the leader stays without a quorum:\n%s", w.trace.String())
	}
}

// The role, term and leader of a group are those of the previous step. A vote in this step must count nevertheless.
func TestVoteTakesEffectWithinItsStep(t *testing.T) {
	for _, kind := range []FortifyKind{FortifyRequest, FortifyRelease} {
		w, l := newPatientWorld(t, false)
		voter, candidate := w.others(l)[0], w.others(l)[1]
		g := voter.loop.groups[leaseRange]
		from := func(n *testNode) Message {
			return Message{Range: leaseRange, FromNode: n.id, FromReplica: base.ReplicaID(n.id), ToReplica: g.replica}
		}
		vote, late := from(candidate), from(l)
		vote.Raft = &raftpb.Message{
			Type: raftpb.MsgVote.Enum(), From: new(uint64(candidate.id)), To: new(uint64(g.replica)),
			Term: new(g.term + 1), LogTerm: new(g.term), Index: new(g.log.last), Context: []byte("CampaignTransfer"),
		}
		late.Fortify = &FortifyMessage{Kind: kind, Term: g.term, Incarnation: l.incarnation}
		voter.events.Messages = append(voter.events.Messages, vote, late)
		w.step(voter)
		if slices.ContainsFunc(w.wire, func(m Message) bool {
			return m.Fortify != nil && m.Fortify.Kind == FortifyGrant
		}) {
			t.Error("the replica has voted in the next term, and then fortified the old leader")
		}
		if g.failover.Node != 0 {
			t.Error("a planned transfer counts as a failover")
		}
	}
}

// A late answer can extend the support before the node has noticed its end. Then the loop gets no event at all.
func TestLapseEndsWithoutEvent(t *testing.T) {
	w, l := newPatientWorld(t, false)
	w.propose(l, leaseRange, "a", nil)
	w.run(250 * time.Millisecond)
	for _, live := range []bool{false, true} {
		for _, n := range w.others(l) {
			w.live[[2]base.NodeID{n.id, l.id}] = live
		}
		w.run(100 * time.Millisecond)
	}
	seq := w.propose(l, leaseRange, "b", nil)
	w.run(time.Second)
	if !outcome(l, "proposal "+itoa(seq)+": applied") {
		t.Errorf("got %v, want the proposal applied", l.outcomes)
	}
}
