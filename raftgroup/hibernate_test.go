package raftgroup

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestShardKeepsItsLeaseWhileHibernated(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	const id = leaseRange + 1
	d := descriptor(id, 1, 2, 3)
	d.KeyspaceId = uint64(base.KeyspaceID(base.FirstFreeID).AsManaged())
	w.place(d)
	for _, n := range w.sorted() {
		n.events.Admin = append(n.events.Admin, Admin{Range: id, Start: true})
	}
	w.run(10 * time.Second)
	l := w.leader(id)
	if l.loop.hibernated[id] == nil || l.gates[id] == nil {
		t.Fatalf("got hibernated %t and lease %v, want both", l.loop.hibernated[id] != nil, l.gates[id])
	}
	to := w.others(l)[0]
	l.events.Admin = append(l.events.Admin, Admin{Range: id, Transfer: base.ReplicaID(to.id)})
	w.run(time.Second)
	if w.leader(id) != to || l.gates[id] != nil {
		t.Errorf("after a transfer to n%d: n%d leads, and the former leader has lease %v",
			to.id, w.leader(id).id, l.gates[id])
	}
}

// The driver forgets the descriptor of a hibernated replica, and needs it again to update its list of peers.
func TestReplicaIsReportedAsWokenBeforeItIsDestroyed(t *testing.T) {
	w := newLeaseWorld(t, func(c *Config) { c.HibernateAfter = 3 * time.Second })
	l := w.leader(leaseRange)
	f := w.others(l)[0]
	w.run(5 * time.Second)
	removal := Message{Range: leaseRange, FromNode: l.id, ToReplica: base.ReplicaID(f.id), StaleReplica: 9}
	eff, err := f.loop.Step(w.now, &Events{Messages: []Message{removal}})
	if err != nil {
		t.Fatal(err)
	}
	if c := eff.Changes; len(c) != 2 || !c[0].Woken || c[0].Descriptor == nil || !c[1].Destroyed {
		t.Errorf("got changes %+v, want the replica woken and then destroyed", c)
	}
}

// The leader and n3 are a majority of the replicas, but not a quorum.
func TestHibernatedLeaderStepsDownWithoutQuorumOfVoters(t *testing.T) {
	for _, role := range []metapb.ReplicaRole{
		metapb.ReplicaRole_REPLICA_ROLE_LEARNER, metapb.ReplicaRole_REPLICA_ROLE_INCOMING,
	} {
		t.Run(role.String(), func(t *testing.T) {
			d := descriptor(leaseRange, 1, 2, 3)
			d.Replicas[2].Role = role
			w := newLeaseWorldWith(t, func(c *Config) { c.HibernateAfter = 3 * time.Second }, d)
			l := w.leader(leaseRange)
			w.run(10 * time.Second)
			if l.loop.hibernated[leaseRange] == nil {
				t.Fatal("the leader does not hibernate")
			}
			voter := w.others(l)[0]
			voter.stopped = true
			w.withdraw(voter.id, l.id)
			w.run(2 * time.Second)
			if w.leader(leaseRange) == l {
				t.Errorf("n%d still leads without the support of n%d", l.id, voter.id)
			}
		})
	}
}
