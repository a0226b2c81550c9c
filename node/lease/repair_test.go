package lease_test

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/router/routertest"
)

// addRange adds the range of a digit, on its own node. The range of 2 is the last one.
func (c *cluster) addRange(digit byte, recovery uint64) {
	d := &metapb.RangeDescriptor{
		RangeId: uint64(routertest.ShardedRange) + uint64(digit), KeyspaceId: uint64(sharded),
		Generation: 1, NextReplicaId: 2, Recovery: recovery,
		Replicas: []*metapb.Replica{
			{ReplicaId: 1, NodeId: uint64(1 + digit), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER},
		},
	}
	if digit > 0 {
		d.Start = []byte{'0' + digit}
	}
	if digit < 2 {
		d.End = []byte{'1' + digit}
	}
	c.AddRange(d)
}

// putUnrecorded writes a key in the range of 1, with a lease whose anchor range has no record of that.
func (c *cluster) putUnrecorded(key string, id, granted int64) {
	c.t.Helper()
	attach := &kvpb.LeaseAttach{
		Key: []byte(key), Id: id, GrantedRevision: granted, Span: &kvpb.LeaseSpan{Start: []byte("1"), End: []byte("2")},
	}
	cmd := &kvpb.Command{Body: &kvpb.Command_LeaseAttach{LeaseAttach: attach}}
	_, err := c.Nodes[1].Write(c.Context(), sharded, attach.Key, cmd)
	must(c.t, err)
	must(c.t, c.put(1, key, id))
}

// The range with the keys is intact. The anchor ranges have lost either the lease, or the span that lists that range.
func TestNoKeyOutlivesItsLeaseAfterRecovery(t *testing.T) {
	c := newCluster(t, 3, 0)
	c.addRange(0, 0)
	c.addRange(1, 0)
	intact, spanLost, regranted, lost := anchoredIn(0, 1), anchoredIn(0, 2), anchoredIn(0, 3), anchoredIn(2, 1)
	for _, id := range []int64{intact, spanLost, regranted} {
		c.grant(id, 600)
	}
	must(t, c.put(1, "1-intact", intact))
	c.putUnrecorded("1-span-lost", spanLost, 2)
	c.putUnrecorded("1-regranted", regranted, 99)
	c.putUnrecorded("1-lost", lost, 1)

	c.addRange(2, 1)
	c.Until("only the keys of living leases are left", func() bool {
		return slices.Equal(c.keys(), []string{"1-intact", "1-span-lost"})
	})
	c.Until("the lease knows the range of its key", func() bool {
		info, err := c.leases[1].TimeToLive(c.Context(), sharded, spanLost)
		return err == nil && eval.LeaseSpanHas(info.Lease.GetSpans(), []byte("1-span-lost"))
	})
	_, err := c.leases[1].Revoke(c.Context(), sharded, spanLost, nil /* writable */)
	must(t, err)
	if got := c.keys(); !slices.Equal(got, []string{"1-intact"}) {
		t.Errorf("keys after the revoke = %s, want only 1-intact", got)
	}
	if err := c.put(1, "1-lost", lost); !lease.IsNotFound(err) {
		t.Errorf("put with the lost lease = %v, want lease not found", err)
	}
	must(t, c.put(1, "1-regranted", regranted))
}
