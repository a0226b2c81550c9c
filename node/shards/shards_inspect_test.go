package shards

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// The database copies its data without Raft, so the range hibernates during a long copy.
func TestCopyingIncludesHibernatedRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = routertest.ShardedRange
		var s *Shards
		c := routertest.New(t, 2, func(n *routertest.Node) {
			if n.ID != 1 {
				return
			}
			var err error
			if s, err = New(Config{Node: n.ID}, n.Store, n.Router, nil); err != nil {
				t.Fatal(err)
			}
			n.Observers.Replicas = []store.ReplicaObserver{s}
		})
		s.registry.add(&metapb.ShardCopy{RangeId: uint64(id), Group: "orders"}).status = shard.Status{
			Bytes:     100,
			Followers: []shard.Follower{{Replica: 2, BytesLeft: 60}},
		}
		c.AddRange(&metapb.RangeDescriptor{
			RangeId: uint64(id), KeyspaceId: uint64(routertest.Sharded), Generation: 1, NextReplicaId: 3,
			Replicas: []*metapb.Replica{
				{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
				{ReplicaId: 2, NodeId: 2, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER},
			},
		})
		time.Sleep(3 * store.HibernateAfter)
		if st, _ := s.host.store.State(id); st.Descriptor != nil {
			t.Fatal("the range has not hibernated")
		}
		if got := s.Copying(); len(got) != 1 || got[0].BytesSent != 40 {
			t.Errorf("got %v, want one copy with 40 bytes sent", got)
		}
	})
}
