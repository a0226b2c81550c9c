package lease_test

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/lease"
)

// The keys of a lease are deleted at one revision, wherever they lie.
func TestLeaseEndsAtOneRevision(t *testing.T) {
	for name, keys := range map[string][]string{
		"in one other range":        {"2a", "2b"},
		"in two ranges of one span": {"2a", "3a"},
		"also in the anchor range":  {"1a", "2a"},
		"in all ranges":             {"0a", "1a", "2a", "3a"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newCluster(t, 3, 4)
			id, puts := anchoredIn(1, 7), &pb.TxnRequest{}
			c.grant(id, 60)
			for _, key := range keys {
				puts.Success = append(puts.Success, putOp(key, id))
			}
			must(t, c.txn(3, keys[0], puts))
			_, err := c.leases[2].Revoke(c.Context(), sharded, id, nil /* writable */)
			must(t, err)
			c.requireDeletedTogether(keys)
			for _, key := range keys {
				if err := c.put(3, key, id); !lease.IsNotFound(err) {
					t.Errorf("put of %s with the revoked lease = %v, want lease not found", key, err)
				}
			}
		})
	}
}

// tooManyRanges refuses transactions, as for a lease with keys in more than txn.MaxRanges ranges.
type tooManyRanges struct{ lease.Executor }

func (tooManyRanges) DetachAll(*kvpb.LeaseRecord) (int64, error) { return 0, txn.ErrTooManyRanges }

func TestLeaseInTooManyRangesEndsRangeByRange(t *testing.T) {
	c := newCluster(t, 1, 4)
	id := anchoredIn(1, 7)
	c.grant(id, 60)
	for _, key := range []string{"0a", "1a", "2a", "3a"} {
		must(t, c.put(1, key, id))
	}
	coordinator := c.leases[1].Coordinator(c.Context(), sharded)
	coordinator.Executor = tooManyRanges{coordinator.Executor}
	_, err := coordinator.Revoke(id, nil /* writable */)
	must(t, err)
	if got := c.keys(); len(got) != 0 {
		t.Errorf("keys = %s, want none", got)
	}
}

func (c *cluster) requireDeletedTogether(keys []string) {
	c.t.Helper()
	revisions := map[int64]bool{}
	for _, key := range keys {
		page, err := c.Nodes[1].Changes(c.Context(), &kvpb.ChangesRequest{
			KeyspaceId: uint64(sharded),
			Start:      []byte(key),
			End:        []byte(key + "\x00"),
			From:       1,
		})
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
