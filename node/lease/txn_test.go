package lease_test

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/sysrecords"
)

// With transactions, the keys of a lease are deleted at one revision, wherever they lie.
func TestLeaseEndsAtOneRevision(t *testing.T) {
	for name, keys := range map[string][]string{
		"in one other range": {"2a", "2b"}, "in two ranges of one span": {"2a", "3a"}, "also in the anchor range": {"1a", "2a"}, "in all ranges": {"0a", "1a", "2a", "3a"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, 4)
			c.AllowTxns()
			id, puts := anchoredIn(1, 7), &pb.TxnRequest{}
			c.grant(id, 60)
			for _, key := range keys {
				puts.Success = append(puts.Success, putOp(key, id))
			}
			must(t, c.txn(3, keys[0], puts))
			_, err := c.leases[2].Revoke(c.Context(), sharded, id)
			must(t, err)
			c.requireDeletedTogether(keys)
			for _, key := range keys {
				if err := c.put(3, key, id); !lease.NotFound(err) {
					t.Errorf("put of %s with the revoked lease = %v, want lease not found", key, err)
				}
			}
		})
	}
}

// A node that has just joined learns the cluster version from its next heartbeat. Until then, it must not delete the keys range by range.
func TestLeaseEndWaitsForClusterVersion(t *testing.T) {
	c := newCluster(t, 2, 4)
	_, err := c.Nodes[1].Put(c.Context(), base.KeyspaceSys, string(sysrecords.ClusterVersionKey()), base.VersionTransactions.String())
	must(t, err)
	id, keys := anchoredIn(1, 7), []string{"0a", "1a", "2a"}
	c.grant(id, 60)
	for _, key := range keys {
		must(t, c.put(2, key, id))
	}
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if slices.ContainsFunc(m.Requests, func(q *rangepb.Request) bool { return base.RangeID(q.RangeId) == base.RangeSys }) {
			c.AllowTxns() // only once the node has asked
		}
		return routertest.Deliver
	})
	_, err = c.leases[2].Revoke(c.Context(), sharded, id)
	must(t, err)
	c.requireDeletedTogether(keys)
}

// A node that cannot read the cluster version must not take it for an old one, and delete the keys range by range.
func TestLeaseEndFailsIfClusterVersionIsUnreadable(t *testing.T) {
	c := newCluster(t, 2, 4)
	id, keys := anchoredIn(1, 7), []string{"0a", "1a", "2a"}
	c.grant(id, 60)
	for _, key := range keys {
		must(t, c.put(2, key, id))
	}
	c.Intercept(func(m routertest.Message) routertest.Fate {
		for _, q := range m.Requests {
			if base.RangeID(q.RangeId) == base.RangeSys {
				q.Body = []byte{0xff} // fails at once, where a range without a leader would take seconds
			}
		}
		return routertest.Deliver
	})
	if _, err := c.leases[2].Revoke(c.Context(), sharded, id); err == nil {
		t.Error("Revoke: got no error")
	}
	if got := c.keys(); !slices.Equal(got, keys) {
		t.Errorf("keys = %s, want %s", got, keys)
	}
}

func (c *cluster) requireDeletedTogether(keys []string) {
	c.t.Helper()
	revisions := map[int64]bool{}
	for _, key := range keys {
		page, err := c.Nodes[1].Changes(c.Context(), &rangepb.ChangesRequest{KeyspaceId: uint64(sharded), Start: []byte(key), End: []byte(key + "\x00"), From: 1})
		must(c.t, err)
		if len(page.Events) != 2 {
			c.t.Fatalf("%s has %d events, want a put and a deletion", key, len(page.Events))
		}
		revisions[revisionOf(c.t, page.Events[1])] = true
	}
	if len(revisions) != 1 {
		c.t.Errorf("revisions of the deletions = %v, want one", revisions)
	}
}

func revisionOf(t *testing.T, event []byte) int64 {
	ev := &mvccpb.Event{}
	must(t, proto.Unmarshal(event, ev))
	return ev.Kv.ModRevision
}
