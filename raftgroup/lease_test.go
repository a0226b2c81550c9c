package raftgroup

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// leaseWorld is a world with store-level support, controlled by the test.
type leaseWorld struct {
	*world
	epoch map[[2]base.NodeID]uint64 // epochs of the support, by supporter and supported node
	live  map[[2]base.NodeID]bool
	mute  map[base.NodeID]bool // nodes with a stalled disk
	lent  map[base.NodeID]base.Instant

	detached base.NodeID // its storage agent is unreachable

	failoverAfter time.Duration
}

// supports is the support of other nodes for one node.
type supports struct {
	world *leaseWorld
	node  base.NodeID
}

func (s supports) Support(from base.NodeID) (support.Token, base.Instant) {
	k := [2]base.NodeID{from, s.node}
	if s.world.epoch[k] == 0 {
		return support.Token{}, 0
	}
	token := support.Token{Incarnation: s.world.nodes[from].incarnation, Epoch: s.world.epoch[k]}
	if !s.world.live[k] {
		return token, s.world.now
	}
	return token, s.world.now.Add(200 * time.Millisecond)
}

func (s supports) RequestsSupport() bool { return !s.world.mute[s.node] }

func (s supports) OnlyForLoans() bool { return false }

func (s supports) RoundTrip(base.NodeID) time.Duration { return 0 }

func (s supports) FailoverAfter(base.KeyspaceID) time.Duration { return s.world.failoverAfter }

func (s supports) LentUntil(base.RangeID) base.Instant { return s.world.lent[s.node] }

func (s supports) EndLease(base.RangeID) {}

func (s supports) Detached(string) bool { return s.world.detached == s.node }

const leaseRange = base.RangeID(7)

// newLeaseWorld returns three nodes that all support each other, and a range with a leader.
func newLeaseWorld(t *testing.T, set func(*Config)) *leaseWorld {
	t.Helper()
	return newLeaseWorldWith(t, set, descriptor(leaseRange, 1, 2, 3))
}

func newLeaseWorldWith(t *testing.T, set func(*Config), d *metapb.RangeDescriptor) *leaseWorld {
	t.Helper()
	w := &leaseWorld{
		world: newWorld(11),
		epoch: map[[2]base.NodeID]uint64{},
		live:  map[[2]base.NodeID]bool{},
		mute:  map[base.NodeID]bool{},
		lent:  map[base.NodeID]base.Instant{},
	}
	w.cut = map[[2]base.NodeID]bool{}
	w.config = func(c *Config) {
		c.Supports, c.SupportDuration = supports{w, c.Node}, 300*time.Millisecond
		if set != nil {
			set(c)
		}
	}
	for id := range base.NodeID(3) {
		w.addNode(id + 1)
	}
	w.place(d)
	for _, n := range w.sorted() {
		w.start(n)
	}
	for _, a := range w.sorted() {
		for _, b := range w.sorted() {
			if a != b {
				w.support(a.id, b.id)
			}
		}
	}
	w.run(2500 * time.Millisecond)
	if l := w.leader(leaseRange); l == nil || !w.leased(l) {
		t.Fatalf("no leader with a lease:\n%s", w.trace.String())
	}
	return w
}

// support makes a node support another one from now on, under a new token.
func (w *leaseWorld) support(from, of base.NodeID) {
	k := [2]base.NodeID{from, of}
	w.epoch[k]++
	w.live[k] = true
	token := support.Token{Incarnation: w.nodes[from].incarnation, Epoch: w.epoch[k]}
	w.nodes[from].events.Promised = append(w.nodes[from].events.Promised, PromiseChange{
		Node:        of,
		Incarnation: w.nodes[of].incarnation,
		Token:       token,
		Live:        true,
	})
	w.nodes[of].events.Supported = append(w.nodes[of].events.Supported, from)
}

// withdraw ends the support. The requester's reliance on it ends slightly earlier.
func (w *leaseWorld) withdraw(from, of base.NodeID) {
	k := [2]base.NodeID{from, of}
	w.live[k] = false
	token := support.Token{Incarnation: w.nodes[from].incarnation, Epoch: w.epoch[k]}
	w.nodes[of].events.SupportLost = append(w.nodes[of].events.SupportLost, from)
	w.nodes[from].events.Promised = append(w.nodes[from].events.Promised, PromiseChange{
		Node:        of,
		Token:       token,
		SilentSince: w.now,
	})
}

// leased reports whether readers on a node see a valid lease.
func (w *leaseWorld) leased(n *testNode) bool {
	g := n.gates[leaseRange]
	return g != nil && !n.stopped && g.Until(supports{w, n.id}) > w.now
}

// others returns the other nodes.
func (w *leaseWorld) others(not *testNode) (out []*testNode) {
	for _, n := range w.sorted() {
		if n != not {
			out = append(out, n)
		}
	}
	return out
}

func (w *leaseWorld) mustLead(t *testing.T, n *testNode) {
	t.Helper()
	if l := w.leader(leaseRange); l != n || !w.leased(n) {
		t.Fatalf("n%d does not lead with a lease:\n%s", n.id, w.trace.String())
	}
}

// TestFortifiedFollowerDoesNotVote: a fortified follower neither votes nor campaigns, and does not respond to vote
// requests.
func TestFortifiedFollowerDoesNotVote(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	a, b := w.others(l)[0], w.others(l)[1]
	w.withdraw(a.id, l.id) // only a is free
	w.cut[[2]base.NodeID{l.id, a.id}] = true
	w.trace.Reset()
	w.run(5 * time.Second)
	if got := w.trace.String(); !strings.Contains(got, "MsgPreVote") || !strings.Contains(got, "query") {
		t.Errorf("n%d did not campaign, or n%d did not query the leader:\n%s", a.id, b.id, got)
	}
	w.mustLead(t, l)
}

// TestWithdrawnSupportCausesElection: when a quorum withdraws its support, it elects another leader at once, without an
// election timeout. The old leader has stepped down by then.
func TestWithdrawnSupportCausesElection(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	for _, n := range w.others(l) {
		w.cut[[2]base.NodeID{l.id, n.id}], w.cut[[2]base.NodeID{n.id, l.id}] = true, true
		w.withdraw(n.id, l.id)
	}
	w.run(150 * time.Millisecond)
	if now := w.leader(leaseRange); now == l || now == nil || !w.leased(now) || w.leased(l) {
		t.Errorf("got leader %v:\n%s", now, w.trace.String())
	}
}

// TestLeaderWithoutSupportReleasesFollowers: a leader without the support of a quorum steps down and releases its
// followers, which need not wait.
func TestLeaderWithoutSupportReleasesFollowers(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	w.trace.Reset()
	// As with a stalled disk: the node requests no support, while the others' promises still last.
	for _, n := range w.others(l) {
		w.live[[2]base.NodeID{n.id, l.id}] = false
		l.events.SupportLost = append(l.events.SupportLost, n.id)
	}
	w.run(150 * time.Millisecond)
	if now := w.leader(leaseRange); now == l || now == nil || !strings.Contains(w.trace.String(), "released at term") {
		t.Errorf("got leader %v:\n%s", now, w.trace.String())
	}
}

// TestLostReleaseIsQueried: if the release of a former leader is lost, a follower that withholds a vote queries
// the leader.
func TestLostReleaseIsQueried(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	a, b := w.others(l)[0], w.others(l)[1]
	// The leader restarts without notice, and its node is still supported, as if no message of the new process had
	// arrived.
	w.crash(l)
	w.start(l)
	w.run(50 * time.Millisecond)
	w.withdraw(a.id, l.id)
	w.trace.Reset()
	w.run(2 * time.Second)
	got := w.trace.String()
	if !strings.Contains(got, "query") || !strings.Contains(got, "released") || w.leader(leaseRange) == nil {
		t.Errorf("n%d withholds its vote forever:\n%s", b.id, got)
	}
}

// TestTransferGivesUpLease: a leader that transfers its leadership gives up its lease first, and its followers
// may vote for the successor.
func TestTransferGivesUpLease(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	to := w.others(l)[0]
	l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(to.id)})
	w.step(l)
	if w.leased(l) {
		t.Fatal("the leader has a lease after it asked another replica to campaign")
	}
	w.run(time.Second)
	w.mustLead(t, to)
}

// TestFailedTransferEndsTerm: after a failed transfer, the leader may not hold a lease in its term, so a new
// term starts.
func TestFailedTransferEndsTerm(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	term := l.lastChange[leaseRange].Term
	to := w.others(l)[0]
	w.cut[[2]base.NodeID{l.id, to.id}] = true
	l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(to.id)})
	w.run(200 * time.Millisecond)
	delete(w.cut, [2]base.NodeID{l.id, to.id})
	w.run(6 * time.Second)
	if now := w.leader(leaseRange); now == nil || !w.leased(now) || now.lastChange[leaseRange].Term == term {
		t.Errorf("no lease after a failed transfer:\n%s", w.trace.String())
	}
}

// TestRestartedNodeDoesNotVoteAtOnce: a restarted node does not know its earlier promises. It neither votes nor
// campaigns until all of them have expired.
func TestRestartedNodeDoesNotVoteAtOnce(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) {
		if c.Incarnation > 1 {
			c.SilenceLimit = time.Second
		}
	})
	l := w.leader(leaseRange)
	for _, n := range w.others(l) {
		w.cut[[2]base.NodeID{l.id, n.id}], w.cut[[2]base.NodeID{n.id, l.id}] = true, true
		w.crash(n)
		w.start(n)
	}
	began := w.now
	w.run(990 * time.Millisecond)
	if now := w.leader(leaseRange); now != l {
		t.Fatalf("n%d was elected after %s, while the old lease may be valid:\n%s",
			now.id, w.now.Sub(began), w.trace.String())
	}
	w.run(4 * time.Second)
	if now := w.leader(leaseRange); now == l {
		t.Errorf("no leader:\n%s", w.trace.String())
	}
}

// TestNodeWithStalledDiskDoesNotLead: a node with a stalled disk does not campaign. If it becomes leader because of
// earlier votes, it steps down, because no node has supported its process, and it would commit but never apply.
func TestNodeWithStalledDiskDoesNotLead(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	stuck, other := w.others(l)[0], w.others(l)[1]
	w.crash(stuck)
	w.withdraw(stuck.id, l.id)
	w.start(stuck)
	w.epoch[[2]base.NodeID{l.id, stuck.id}], w.epoch[[2]base.NodeID{other.id, stuck.id}] = 0, 0
	transfer := func() {
		l = w.leader(leaseRange)
		l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(stuck.id)})
		w.run(200 * time.Millisecond)
	}
	transfer() // at the leader's request, which a replica follows without further checks
	if w.leader(leaseRange) != stuck {
		t.Fatalf("n%d does not lead:\n%s", stuck.id, w.trace.String())
	}
	w.run(6 * time.Second)
	if w.leader(leaseRange) != stuck {
		t.Errorf("a leader stepped down that requests support, but has not received any yet:\n%s", w.trace.String())
	}
	w.mute[stuck.id] = true
	w.run(6 * time.Second)
	if now := w.leader(leaseRange); now == nil || now == stuck || !w.leased(now) {
		t.Errorf("a node with a stalled disk leads:\n%s", w.trace.String())
	}
	for _, n := range []*testNode{l, other} {
		n.stopped = true
	}
	w.trace.Reset()
	w.run(6 * time.Second)
	if strings.Contains(w.trace.String(), "MsgPreVote") {
		t.Errorf("a node with a stalled disk campaigns:\n%s", w.trace.String())
	}
}

// TestHibernatedRangeWakes: an idle range quiesces and hibernates. A read or proposal wakes it, with the same leader
// and term.
func TestHibernatedRangeWakes(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	l := w.leader(leaseRange)
	term := l.lastChange[leaseRange].Term
	w.run(5 * time.Second)
	for _, n := range w.sorted() {
		if n.cold == 0 || n.wake != base.Never {
			t.Errorf("n%d: hibernated %d times, next step at %d", n.id, n.cold, n.wake)
		}
	}
	st, ok := l.loop.Status(leaseRange)
	if !ok || st.Role != Leader || !st.Quiescent || st.LeaseLeft <= 0 ||
		len(st.Supporters) != 2 || st.Leader != st.Replica {
		t.Errorf("hibernated leader: got status %+v", st)
	}
	l.events.Reads = append(l.events.Reads, Read{leaseRange, 99})
	w.run(50 * time.Millisecond)
	seq := w.propose(l, leaseRange, "after hibernation", nil)
	w.run(2 * time.Second)
	if !outcome(l, "read 99: ready") || !outcome(l, "proposal "+itoa(seq)+": applied") {
		t.Errorf("the range does not serve after hibernation: %v\n%s", l.outcomes, w.trace.String())
	}
	if now := l.lastChange[leaseRange].Term; now != term {
		t.Errorf("got term %d after hibernation, want %d", now, term)
	}
	for _, n := range w.sorted() {
		if c := n.disk.written[leaseRange].commands; len(c) == 0 || c[len(c)-1] != "after hibernation" {
			t.Errorf("n%d has applied %v", n.id, c)
		}
	}
}

// TestRangeKeptAwakeDoesNotHibernate: a range that is kept awake quiesces, but does not hibernate, and readers see its
// lease. A hibernated range that is to be kept awake wakes.
func TestRangeKeptAwakeDoesNotHibernate(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	l := w.leader(leaseRange)
	warm := func() { l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, KeepAwake: true}) }
	for range 10 {
		warm()
		w.run(time.Second)
	}
	st, _ := l.loop.Status(leaseRange)
	if l.cold != 0 || !st.Quiescent || !w.leased(l) {
		t.Errorf("after ten seconds: hibernated %d times, status %+v", l.cold, st)
	}
	w.run(5 * time.Second)
	if l.cold != 1 || w.leased(l) {
		t.Fatalf("no longer kept awake: hibernated %d times, lease visible %v", l.cold, w.leased(l))
	}
	warm()
	w.run(500 * time.Millisecond)
	if !w.leased(l) {
		t.Errorf("no lease for readers after the range woke:\n%s", w.trace.String())
	}
}

// TestHibernatedRangeWithOneVoterWakes: the same for a range with a single voter.
func TestHibernatedRangeWithOneVoterWakes(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	const id = leaseRange + 1
	n := w.sorted()[0]
	w.place(descriptor(id, n.id))
	n.events.Admin = append(n.events.Admin, Admin{Range: id, Start: true}, Admin{Range: id, Campaign: true})
	w.run(5 * time.Second)
	if w.leader(id) != n || n.cold == 0 {
		t.Fatalf("the node does not lead, or the range did not hibernate:\n%s", w.trace.String())
	}
	for i := range 3 {
		cold := n.cold
		n.events.Reads = append(n.events.Reads, Read{id, ReadID(90 + i)})
		w.run(50 * time.Millisecond)
		seq := w.propose(n, id, "after hibernation", nil)
		w.run(5 * time.Second)
		if !outcome(n, "read "+itoa(uint64(90+i))+": ready") ||
			!outcome(n, "proposal "+itoa(seq)+": applied") || n.cold == cold {
			t.Errorf("the range does not serve after hibernation, or does not hibernate again: %v\n%s",
				n.outcomes, w.trace.String())
		}
	}
}

// TestReleaseOfRemovedLeaderCounts: a release counts even if its sender was removed from the range before it arrives.
// Otherwise, the follower would withhold its votes for as long as the nodes support each other.
func TestReleaseOfRemovedLeaderCounts(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	f := w.others(l)[0]
	g := f.loop.group(leaseRange)
	old := g.fortification
	if !old.live || old.node != l.id {
		t.Fatalf("n%d is not fortified: %+v", f.id, old)
	}
	d := proto.CloneOf(g.log.desc)
	d.Replicas = slices.DeleteFunc(d.Replicas, func(r *metapb.Replica) bool { return r.NodeId == uint64(l.id) })
	g.log.desc = d
	f.events.Messages = append(f.events.Messages, Message{
		Range: leaseRange, FromNode: l.id, ToNode: f.id, FromReplica: old.replica, ToReplica: g.replica,
		Fortify: &FortifyMessage{Kind: FortifyRelease, Term: old.term},
	})
	w.step(f)
	if g.fortification.live {
		t.Errorf("n%d is still fortified for a removed replica:\n%s", f.id, w.trace.String())
	}
}

// TestLateGrantIsReleased: a FortifyGrant that arrives after its leader has stepped down is answered with a
// release, which is repeated until it is acknowledged.
func TestLateGrantIsReleased(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	former, f := w.others(l)[0], w.others(l)[1] // former led in an earlier term, in which f fortified it
	g := f.loop.group(leaseRange)
	g.fortification = fortification{
		live:    true,
		term:    g.term - 1,
		node:    former.id,
		replica: former.loop.group(leaseRange).replica,
	}
	g.electionAt = base.Never
	token, _ := supports{w, former.id}.Support(f.id)
	w.cut[[2]base.NodeID{former.id, f.id}] = true // the first releases are lost
	former.events.Messages = append(former.events.Messages, Message{
		Range:       leaseRange,
		FromNode:    f.id,
		ToNode:      former.id,
		FromReplica: g.replica,
		ToReplica:   g.fortification.replica,
		Fortify:     &FortifyMessage{Kind: FortifyGrant, Term: g.fortification.term, Token: token},
	})
	w.run(250 * time.Millisecond)
	if !g.fortification.live {
		t.Fatalf("no release arrived, but n%d is free", f.id)
	}
	delete(w.cut, [2]base.NodeID{former.id, f.id})
	w.run(time.Second)
	if g.fortification.live && g.fortification.node == former.id {
		t.Errorf("n%d is still fortified for a former leader:\n%s", f.id, w.trace.String())
	}
}

// TestLeaseViewIsRevokedOnStepDown: a leader that steps down always revokes the LeaseView of readers, even if its
// lease has just changed and the new view is not published yet. The old view could become valid again, because its
// promises continue.
func TestLeaseViewIsRevokedOnStepDown(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	for _, n := range w.others(l) {
		w.live[[2]base.NodeID{n.id, l.id}] = false
		l.events.SupportLost = append(l.events.SupportLost, n.id)
	}
	l.loop.group(leaseRange).lease.stale = true // a new promise or replica
	w.step(l)
	if g := l.gates[leaseRange]; g != nil {
		t.Errorf("n%d has stepped down, but publishes a LeaseView of term %d:\n%s", l.id, g.Term, w.trace.String())
	}
}

// TestSoleVoterKeepsLease: the only voter of a range keeps its lease, even after a requested transfer.
func TestSoleVoterKeepsLease(t *testing.T) {
	w := newLeaseWorld(t, nil)
	const id = leaseRange + 1
	n := w.sorted()[0]
	d := descriptor(id, n.id, w.sorted()[1].id)
	d.Replicas[1].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	w.place(d)
	for _, o := range w.sorted()[:2] {
		o.events.Admin = append(o.events.Admin, Admin{Range: id, Start: true})
	}
	n.events.Admin = append(n.events.Admin, Admin{Range: id, Campaign: true})
	w.run(time.Second)
	keeps := func(what string) {
		t.Helper()
		w.run(3 * time.Second)
		if g := n.gates[id]; w.leader(id) != n || g == nil || g.Until(supports{w, n.id}) != base.Never {
			t.Errorf("%s: no lease:\n%s", what, w.trace.String())
		}
	}
	keeps("elected")
	for _, to := range []uint64{2, 1, 9} {
		n.events.Admin = append(n.events.Admin, Admin{Range: id, Transfer: base.ReplicaID(to)})
		keeps("transfer to " + itoa(to))
	}
	n.loop.relinquishLease(n.loop.group(id)) // to a voter that was removed since
	n.events.Admin = append(n.events.Admin, Admin{Range: id, Campaign: true})
	keeps("transfer to a removed replica")
}

// TestHibernatedFollowersElectLeader: hibernated followers of a failed leader elect another one.
func TestHibernatedFollowersElectLeader(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	l := w.leader(leaseRange)
	w.run(5 * time.Second)
	l.stopped = true
	for _, n := range w.others(l) {
		w.withdraw(n.id, l.id)
	}
	w.run(300 * time.Millisecond)
	if now := w.leader(leaseRange); now == nil || !w.leased(now) {
		t.Errorf("no leader:\n%s", w.trace.String())
	}
}

// TestLostFollowerDoesNotWakeLeader: losing a follower does not wake a quiescent leader. When the follower returns, the
// leader fortifies it again.
func TestLostFollowerDoesNotWakeLeader(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	w.run(5 * time.Second)
	lost := w.others(l)[0]
	w.crash(lost)
	w.withdraw(lost.id, l.id)
	w.run(time.Second)
	if st, _ := l.loop.Status(leaseRange); !st.Quiescent {
		t.Errorf("the leader is not quiescent:\n%s", w.trace.String())
	}
	w.start(lost)
	w.support(lost.id, l.id)
	w.support(l.id, lost.id)
	w.run(time.Second)
	if st, _ := lost.loop.Status(leaseRange); st.Fortified != l.id {
		t.Errorf("the returned follower is not fortified: %+v\n%s", st, w.trace.String())
	}
}

func outcome(n *testNode, what string) bool {
	for _, o := range n.outcomes {
		if o == what {
			return true
		}
	}
	return false
}

func itoa(n uint64) string { return strings.TrimPrefix(base.RangeID(n).String(), "r") }

// TestReplicaWithPendingVoteDoesNotCampaign: a replica that has decided to vote waits for the candidate from then on,
// not only once the vote is durable, because the former leader's release may arrive in between.
func TestReplicaWithPendingVoteDoesNotCampaign(t *testing.T) {
	for i := range 2 {
		w := newLeaseWorld(t, nil)
		l := w.leader(leaseRange)
		to, slow := w.others(l)[i], w.others(l)[1-i]
		slow.holdSync = true
		w.trace.Reset()
		l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(to.id)})
		w.run(60 * time.Millisecond)
		if got := w.trace.String(); !strings.Contains(got, "released at term") || strings.Contains(got, "MsgPreVote") {
			t.Errorf("n%d campaigns against n%d, although it was about to vote for it:\n%s", slow.id, to.id, got)
		}
		slow.holdSync = false
		w.run(time.Second)
		w.mustLead(t, to)
	}
}
