package raftgroup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// checkSent verifies that a response is still true after a crash: the granted vote, the term, acknowledged entries, and
// the replica id must be on disk.
func (n *testNode) checkSent(m *Message) {
	kind := m.Raft.GetType()
	if m.StaleReplica != 0 || m.Raft.GetReject() || kind != raftpb.MsgAppResp && kind != raftpb.MsgVoteResp {
		return
	}
	r := n.disk.synced[m.Range]
	if r == nil || r.id != m.FromReplica || r.hard.GetTerm() < m.Raft.GetTerm() {
		panic(fmt.Sprintf("%s sent %s, but the disk has %+v", n.id, describe(m), r))
	}
	votes := kind == raftpb.MsgVoteResp && r.hard.GetTerm() == m.Raft.GetTerm()
	if last := r.truncated.Index + uint64(len(r.entries)); votes && r.hard.GetVote() != m.Raft.GetTo() ||
		last < m.Raft.GetIndex() {
		panic(fmt.Sprintf("%s sent %s, but the disk has %v and a log up to %d", n.id, describe(m), r.hard, last))
	}
}

// change is a membership change: the resulting descriptor and the conf change.
type change struct {
	next       *metapb.RangeDescriptor
	confChange *raftpb.ConfChangeV2
}

func newChange(d *metapb.RangeDescriptor) *change {
	c := &change{proto.CloneOf(d), &raftpb.ConfChangeV2{}}
	c.next.Generation++
	return c
}

func (c *change) add(kind raftpb.ConfChangeType, id uint64) *change {
	c.confChange.Changes = append(c.confChange.Changes, &raftpb.ConfChangeSingle{Type: kind.Enum(), NodeId: new(id)})
	return c
}

func (c *change) role(id uint64, role metapb.ReplicaRole) *change {
	for _, r := range c.next.Replicas {
		if r.ReplicaId == id {
			r.Role = role
		}
	}
	return c
}

func (c *change) drop(which func(*metapb.Replica) bool) *change {
	c.next.Replicas = slices.DeleteFunc(c.next.Replicas, which)
	return c
}

// leaveJoint leaves a joint configuration.
func leaveJoint(d *metapb.RangeDescriptor) *change {
	c := newChange(d).drop(func(r *metapb.Replica) bool { return r.Role == metapb.ReplicaRole_REPLICA_ROLE_OUTGOING })
	for _, r := range c.next.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_INCOMING {
			r.Role = metapb.ReplicaRole_REPLICA_ROLE_VOTER
		}
	}
	return c
}

// someChange draws a legal step from d, or returns nil if there is none of the drawn kind.
func someChange(d *metapb.RangeDescriptor, r *base.Rand, nodes, minVoters int) *change {
	const learner, voter = metapb.ReplicaRole_REPLICA_ROLE_LEARNER, metapb.ReplicaRole_REPLICA_ROLE_VOTER
	by := map[metapb.ReplicaRole][]uint64{}
	free := []uint64{}
	for n := range uint64(nodes) {
		if !slices.ContainsFunc(d.Replicas, func(x *metapb.Replica) bool { return x.NodeId == n+1 }) {
			free = append(free, n+1)
		}
	}
	for _, x := range d.Replicas {
		by[x.Role] = append(by[x.Role], x.ReplicaId)
	}
	if len(by[metapb.ReplicaRole_REPLICA_ROLE_INCOMING]) > 0 {
		return leaveJoint(d)
	}
	pick := func(ids []uint64) uint64 { return ids[r.Int63n(int64(len(ids)))] }
	learners, voters := by[learner], by[voter]
	switch x := r.Int63n(10); {
	case x < 4 && len(free) > 0:
		c := newChange(d).add(raftpb.ConfChangeAddLearnerNode, d.NextReplicaId)
		c.next.Replicas = append(c.next.Replicas, &metapb.Replica{
			ReplicaId: d.NextReplicaId,
			NodeId:    pick(free),
			Role:      learner,
		})
		c.next.NextReplicaId++
		return c
	case x < 7 && len(learners) > 0:
		in, out := pick(learners), pick(voters)
		c := newChange(d).role(in, metapb.ReplicaRole_REPLICA_ROLE_INCOMING).role(out,
			metapb.ReplicaRole_REPLICA_ROLE_OUTGOING)
		c.confChange.Transition = raftpb.ConfChangeTransitionJointExplicit.Enum()
		return c.add(raftpb.ConfChangeAddNode, in).add(raftpb.ConfChangeRemoveNode, out)
	case x < 8 && len(learners) > 0 && len(voters) <= minVoters:
		in := pick(learners)
		return newChange(d).role(in, voter).add(raftpb.ConfChangeAddNode, in)
	case x < 9 && len(learners) > 0:
		out := pick(learners)
		return newChange(d).drop(func(x *metapb.Replica) bool {
			return x.ReplicaId == out
		}).add(raftpb.ConfChangeRemoveNode, out)
	case x < 10 && len(voters) > minVoters:
		out := pick(voters)
		return newChange(d).drop(func(x *metapb.Replica) bool {
			return x.ReplicaId == out
		}).add(raftpb.ConfChangeRemoveNode, out)
	}
	return nil
}

// move runs five nodes with lost, delayed and reordered messages and crashes, while the range's replicas move between
// them. The range has at least one, two or three voters, depending on the seed.
func move(t *testing.T, seed uint64) string {
	t.Helper()
	w, r := newWorld(seed), base.NewRand(seed)
	w.config = func(c *Config) { c.LogKeepEntries, c.LogKeepBytes = 10, 1<<20 }
	for id := range base.NodeID(5) {
		w.addNode(id + 1)
	}
	voters := []base.NodeID{1, 2, 3}[:1+seed%3]
	w.place(descriptor(testRange, voters...))
	for _, n := range w.sorted() {
		w.start(n)
	}
	sent := map[uint64]string{}
	leaders := map[uint64]base.ReplicaID{} // by term
	for range 4000 {
		w.now = w.now.Add(time.Duration(r.Int63n(int64(20 * time.Millisecond))))
		n := w.sorted()[r.Int63n(5)]
		switch x := r.Int63n(1000); {
		case x < 2 && !n.stopped:
			w.crash(n)
		case n.stopped && x < 60:
			w.start(n)
		case n.stopped:
		case x < 600:
			w.chaosWire(r)
		case x < 640:
			sent[w.propose(n, testRange, fmt.Sprint(w.seq+1), nil)] = fmt.Sprint(w.seq)
		case x < 700:
			w.proposeChange(n, r, len(voters))
		case x < 705:
			n.events.Admin = append(n.events.Admin, Admin{Range: testRange, Transfer: base.ReplicaID(1 + r.Int63n(8))})
		case x < 750:
			n.holdSync = !n.holdSync
		case x < 800:
			n.holdApply = !n.holdApply
		}
		if n.stopped {
			continue
		}
		w.drive(n)
		if c := n.lastChange[testRange]; c.Role == Leader {
			if old, ok := leaders[c.Term]; ok && old != c.Replica {
				t.Fatalf("seed %d: replicas %d and %d led in term %d", seed, old, c.Replica, c.Term)
			}
			leaders[c.Term] = c.Replica
		}
	}
	w.heal()
	w.settleMembers(t, seed)
	w.judge(t, seed, sent)
	return w.trace.String()
}

// proposeChange proposes a step from the leader's applied descriptor.
func (w *world) proposeChange(n *testNode, r *base.Rand, minVoters int) {
	st, ok := n.loop.Status(testRange)
	if !ok || st.Role != Leader {
		return
	}
	c := someChange(n.disk.written[testRange].desc, r, len(w.nodes), minVoters)
	if c == nil {
		return
	}
	data, err := proto.Marshal(c.next)
	if err != nil {
		panic(err)
	}
	w.propose(n, testRange, string(data), c.confChange)
}

// drive lets a node do everything that is not held back.
func (w *world) drive(n *testNode) {
	if !n.holdSync {
		w.sync(n)
	}
	if !n.holdApply {
		w.apply(n)
	}
	w.sendSnapshots(n)
	if !empty(&n.events) || n.wake <= w.now {
		w.step(n)
	}
}

// heal restarts stopped nodes, and no longer holds anything back.
func (w *world) heal() {
	for _, n := range w.sorted() {
		n.holdSync, n.holdApply = false, false
		if n.stopped {
			w.start(n)
		} else {
			w.sync(n)
			w.apply(n)
		}
	}
	w.run(10 * time.Second)
}

// settleMembers leaves a joint configuration, and proposes a last command.
func (w *world) settleMembers(t *testing.T, seed uint64) {
	t.Helper()
	for range 2 {
		l := w.leader(testRange)
		if l == nil {
			t.Fatalf("seed %d: no leader after the faults\n%s", seed, w.states())
		}
		d := l.disk.written[testRange].desc
		if len(ConfState(d).VotersOutgoing) > 0 {
			c := leaveJoint(d)
			data, err := proto.Marshal(c.next)
			if err != nil {
				t.Fatal(err)
			}
			w.propose(l, testRange, string(data), c.confChange)
			w.run(10 * time.Second)
			continue
		}
		last := w.propose(l, testRange, "last", nil)
		w.run(5 * time.Second)
		if !slices.Contains(l.outcomes, fmt.Sprintf("proposal %d: applied", last)) {
			t.Fatalf("seed %d: nothing is applied after the faults\n%s", seed, w.states())
		}
		return
	}
	t.Fatalf("seed %d: the range is still in a joint configuration\n%s", seed, w.states())
}

// judge verifies that all members have equal state, that no other node has a replica, and that the reported outcomes of
// commands are correct.
func (w *world) judge(t *testing.T, seed uint64, sent map[uint64]string) {
	t.Helper()
	l := w.leader(testRange)
	truth := l.disk.written[testRange]
	for _, n := range w.sorted() {
		rep, member := n.disk.written[testRange], slices.IndexFunc(truth.desc.Replicas, func(x *metapb.Replica) bool {
			return x.NodeId == uint64(n.id)
		})
		switch {
		case member < 0 && rep != nil && rep.desc != nil:
			// An uninitialized replica has only an ID, and never campaigns.
			t.Errorf("seed %d: %s is not a member, but has replica %d\n%s", seed, n.id, rep.id, w.states())
		case member >= 0 && (rep == nil || rep.id != base.ReplicaID(truth.desc.Replicas[member].ReplicaId)):
			t.Errorf("seed %d: %s has %v, want %v\n%s", seed, n.id, rep, truth.desc.Replicas[member], w.states())
		case member >= 0 && !slices.Equal(rep.commands, truth.commands):
			t.Errorf("seed %d: %s and %s applied different commands", seed, n.id, l.id)
		}
		for _, o := range n.outcomes {
			var seq uint64
			if k, _ := fmt.Sscanf(o, "proposal %d:", &seq); k == 0 || sent[seq] == "" {
				continue
			}
			applied := slices.Contains(truth.commands, sent[seq])
			if strings.HasSuffix(o, ": applied") && !applied {
				t.Errorf("seed %d: command %s was acknowledged, but is lost", seed, sent[seq])
			}
			if strings.Contains(o, "not the leader") && applied {
				t.Errorf("seed %d: command %s was refused, but is applied", seed, sent[seq])
			}
		}
	}
}

func (w *world) states() string {
	var b strings.Builder
	for _, n := range w.sorted() {
		st, ok := n.loop.Status(testRange)
		fmt.Fprintf(&b, "%s: here %v, tombstone %d, %+v\n", n.id, ok, n.disk.tombstones[testRange], st)
	}
	return b.String()
}

func TestMembershipChangesUnderFaults(t *testing.T) {
	seeds := uint64(300)
	if testing.Short() {
		seeds = 30
	}
	happened := map[string]int{
		"installs a snapshot":    0,
		"writes tombstone":       0,
		"removed: ids":           0,
		"newer replica":          0,
		"removed from the range": 0,
		"according to":           0,
	}
	for seed := range seeds {
		trace := move(t, seed+1)
		for what := range happened {
			happened[what] += strings.Count(trace, what)
		}
		if seed < 3 && trace != move(t, seed+1) {
			t.Errorf("seed %d: two runs differ", seed+1)
		}
	}
	for what, n := range happened {
		if n == 0 {
			t.Errorf("%d runs without the event %q", seeds, what)
		}
	}
	t.Log(happened)
}

// A leader that was the only voter has never needed support. When it gets a second voter whose node does not support it
// yet, it must keep leading: no other replica can be elected without its vote.
func TestLeaderKeepsLeadingWhenItGetsSecondVoter(t *testing.T) {
	const id = base.RangeID(8)
	w := newLeaseWorld(t, nil)
	l := w.nodes[1]
	w.withdraw(2, 1)
	d := descriptor(id, 1)
	w.placeOn(l, d)
	l.events.Admin = append(l.events.Admin, Admin{Range: id, Start: true}, Admin{Range: id, Campaign: true})
	w.run(3 * TickInterval)
	before, _ := l.loop.Status(id)

	learner := newChange(d).add(raftpb.ConfChangeAddLearnerNode, 2)
	learner.next.Replicas = append(learner.next.Replicas, &metapb.Replica{
		ReplicaId: 2,
		NodeId:    2,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
	})
	learner.next.NextReplicaId++
	voter := newChange(learner.next).role(2, metapb.ReplicaRole_REPLICA_ROLE_VOTER).add(raftpb.ConfChangeAddNode, 2)
	for _, c := range []*change{learner, voter} {
		data, err := proto.Marshal(c.next)
		if err != nil {
			t.Fatal(err)
		}
		w.propose(l, id, string(data), c.confChange)
		w.run(TickInterval / 4)
	}
	w.run(5 * TickInterval)
	w.support(2, 1)
	w.run(5 * TickInterval)
	after, _ := l.loop.Status(id)
	if before.Role != Leader || after.Role != Leader || after.Term != before.Term ||
		len(after.Progress) != 2 || after.LeaseLeft == 0 {
		t.Errorf("got %+v, want the leader of term %d with a lease and two voters:\n%s",
			after, before.Term, w.trace.String())
	}
}

// With two voters, a swap makes the lease depend on the new voter at once. If its node does not support the leader yet,
// the leader must keep leading too.
func TestLeaderKeepsLeadingWhenOneOfTwoVotersIsReplaced(t *testing.T) {
	const id = base.RangeID(8)
	w := newLeaseWorld(t, nil)
	l := w.nodes[1]
	w.withdraw(3, 1)
	d := descriptor(id, 1, 2)
	for _, n := range []*testNode{l, w.nodes[2]} {
		w.placeOn(n, d)
		n.events.Admin = append(n.events.Admin, Admin{Range: id, Start: true})
	}
	l.events.Admin = append(l.events.Admin, Admin{Range: id, Campaign: true})
	w.run(5 * TickInterval)
	before, _ := l.loop.Status(id)

	learner := newChange(d).add(raftpb.ConfChangeAddLearnerNode, 3)
	learner.next.Replicas = append(learner.next.Replicas, &metapb.Replica{
		ReplicaId: 3,
		NodeId:    3,
		Role:      metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
	})
	learner.next.NextReplicaId++
	swap := newChange(learner.next).role(2, metapb.ReplicaRole_REPLICA_ROLE_OUTGOING).role(3,
		metapb.ReplicaRole_REPLICA_ROLE_INCOMING)
	swap.add(raftpb.ConfChangeAddNode, 3).add(raftpb.ConfChangeRemoveNode,
		2).confChange.Transition = raftpb.ConfChangeTransitionJointExplicit.Enum()
	for _, c := range []*change{learner, swap} {
		data, err := proto.Marshal(c.next)
		if err != nil {
			t.Fatal(err)
		}
		w.propose(l, id, string(data), c.confChange)
		w.run(TickInterval)
	}
	w.run(5 * TickInterval)
	w.support(3, 1)
	w.run(5 * TickInterval)
	after, _ := l.loop.Status(id)
	if before.LeaseLeft == 0 || after.Role != Leader || after.Term != before.Term || after.LeaseLeft == 0 ||
		after.Descriptor.Generation != swap.next.Generation {
		t.Errorf("got %+v, want the leader of term %d with a lease in the joint configuration:\n%s",
			after, before.Term, w.trace.String())
	}
}
