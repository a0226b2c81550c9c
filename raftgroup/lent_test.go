package raftgroup

import (
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// newShardWorld returns a leaseWorld whose range stands for a shard, and its leader.
func newShardWorld(t *testing.T) (*leaseWorld, *testNode) {
	d := descriptor(leaseRange, 1, 2, 3)
	d.KeyspaceId = uint64(base.KeyspaceID(100).AsManaged())
	w := newLeaseWorldWith(t, nil, d)
	return w, w.leader(leaseRange)
}

func TestLentLeaseIsNotTransferred(t *testing.T) {
	w, l := newShardWorld(t)
	w.lent[l.id] = w.now.Add(100 * time.Millisecond)
	to := w.others(l)[0]
	for _, want := range []*testNode{l, to} {
		l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: base.ReplicaID(to.id)})
		w.run(200 * time.Millisecond)
		w.mustLead(t, want)
	}
}

// The leader steps down. One follower is free to campaign, and needs either the former leader's vote or the release of
// the other follower.
func TestLentLeaseDelaysElection(t *testing.T) {
	w, l := newShardWorld(t)
	w.lent[l.id] = w.now.Add(3 * time.Second)
	w.withdraw(w.others(l)[0].id, l.id)
	w.live[[2]base.NodeID{w.others(l)[1].id, l.id}] = false
	for w.run(200 * time.Millisecond); w.now < w.lent[l.id]; w.run(10 * time.Millisecond) {
		if early := w.leader(leaseRange); early != nil {
			t.Fatalf("n%d leads %s before the deadline:\n%s", early.id, w.lent[l.id].Sub(w.now), w.trace.String())
		}
	}
	w.run(5 * time.Second)
	if w.leader(leaseRange) == nil {
		t.Errorf("no leader after the deadline:\n%s", w.trace.String())
	}
}

func TestLoanBeyondLeaseDelaysChangeOfVoters(t *testing.T) {
	w, l := newShardWorld(t)
	gone := uint64(w.others(l)[0].id)
	c := newChange(l.loop.groups[leaseRange].log.desc).add(raftpb.ConfChangeRemoveNode,
		gone).drop(func(r *metapb.Replica) bool { return r.ReplicaId == gone })
	data, err := proto.Marshal(c.next)
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		beyond time.Duration
		voters int
	}{{time.Second, 3}, {0, 2}} {
		w.lent[l.id] = l.gates[leaseRange].Until(supports{w, l.id}).Add(step.beyond)
		w.propose(l, leaseRange, string(data), c.confChange)
		w.run(100 * time.Millisecond)
		if got := len(l.loop.groups[leaseRange].log.desc.Replicas); got != step.voters {
			t.Fatalf("loan ends %s after the lease: got %d voters, want %d", step.beyond, got, step.voters)
		}
	}
}

func TestReplicaWithoutAgentCampaignsLast(t *testing.T) {
	for detached := range 2 {
		w, l := newShardWorld(t)
		others := w.others(l)
		w.detached = others[detached].id
		w.crash(l)
		for _, n := range others {
			w.withdraw(n.id, l.id)
		}
		w.run(500 * time.Millisecond)
		w.mustLead(t, others[1-detached])
	}
}

// A shard with one copy needs a new epoch after its database has restarted.
func TestSoleVoterStartsNewTerm(t *testing.T) {
	w := newLeaseWorldWith(t, nil, descriptor(leaseRange, 1))
	l := w.leader(leaseRange)
	before := l.gates[leaseRange].Term
	l.events.Admin = append(l.events.Admin, Admin{Range: leaseRange, Transfer: 1})
	w.run(3 * time.Second)
	w.mustLead(t, l)
	if l.gates[leaseRange].Term == before {
		t.Errorf("got term %d, want a later one", before)
	}
}

func TestBasisIgnoresReplicaNumbers(t *testing.T) {
	basis := func(leader base.ReplicaID, f map[uint64]Fortification) string {
		v := &LeaseView{Replica: leader, fortifications: f}
		v.voters[0] = map[uint64]struct{}{1: {}, 2: {}, 3: {}}
		return v.Basis()
	}
	a, b, newer := Fortification{Node: 5}, Fortification{Node: 6}, Fortification{Node: 6}
	newer.Token.Epoch++
	want := basis(1, map[uint64]Fortification{2: a, 3: b})
	if got := basis(3, map[uint64]Fortification{1: b, 2: a}); got != want {
		t.Errorf("same promises: got %s, want %s", got, want)
	}
	for _, other := range []map[uint64]Fortification{{2: a}, {2: a, 3: newer}, {2: a, 4: b}} {
		if basis(1, other) == want {
			t.Errorf("promises %v: got the basis of other promises", other)
		}
	}
}
