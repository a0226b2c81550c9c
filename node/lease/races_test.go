package lease_test

import (
	"errors"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/lease"
	"github.com/cairndb/cairn/node/router/routertest"
)

// descriptor returns the descriptor of the range of a digit, in a cluster of one node.
func (c *cluster) descriptor(digit base.RangeID) *metapb.RangeDescriptor {
	return c.Nodes[1].Store.View(routertest.ShardedRange + digit).Descriptor
}

func (c *cluster) propose(key string, cmd *kvpb.Command) proto.Message {
	c.t.Helper()
	m, err := c.Nodes[1].Write(c.Context(), sharded, []byte(key), cmd)
	must(c.t, err)
	return m
}

// freeze begins to merge the second range into the first.
func (c *cluster) freeze() *kvpb.FrozenRange {
	c.t.Helper()
	freeze := &kvpb.Freeze{ExpectedGeneration: c.descriptor(1).Generation, Left: c.descriptor(0)}
	return c.propose("1", &kvpb.Command{Body: &kvpb.Command_Freeze{Freeze: freeze}}).(*kvpb.FreezeResponse).Right
}

// freezeFor begins a merge, and aborts it after d.
func (c *cluster) freezeFor(d time.Duration) {
	c.t.Helper()
	c.freeze()
	<-time.After(d)
	c.propose("0", &kvpb.Command{
		Body: &kvpb.Command_AbortMerge{AbortMerge: &kvpb.AbortMerge{ExpectedGeneration: c.descriptor(0).Generation}},
	})
	unfreeze := &kvpb.Unfreeze{ExpectedGeneration: c.descriptor(1).Generation, Left: c.descriptor(0)}
	c.propose("1", &kvpb.Command{Body: &kvpb.Command_Unfreeze{Unfreeze: unfreeze}})
}

// A range that is frozen for a merge refuses keep-alives, so that time does not count against a lease's TTL. The time
// between freezes does count.
func TestLeaseOutlastsAbortedMerge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const ttl = 3
		c := newCluster(t, 1, 2)
		id := anchoredIn(1, 7)
		c.grant(id, ttl)
		must(t, c.put(1, "1a", id))
		c.freezeFor(2 * ttl * time.Second)
		if kept, err := c.keepAlive(1, id); err != nil || kept[0].TTL != ttl {
			t.Fatalf("KeepAlive() after the freeze = %+v, %v; want a TTL of %d", kept, err, ttl)
		}
		for range 2 * ttl {
			c.freezeFor(time.Second)
			<-time.After(time.Second)
		}
		if got := c.keys(); len(got) != 0 {
			t.Errorf("keys after twice the TTL between freezes = %s, want none", got)
		}
	})
}

// interleaved is an Executor that calls a hook before each command and query. The hook's cmd is nil for a query.
type interleaved struct {
	lease.Executor
	before func(key []byte, cmd *kvpb.Command)
}

func (e interleaved) Propose(key []byte, cmd *kvpb.Command) (proto.Message, error) {
	e.before(key, cmd)
	return e.Executor.Propose(key, cmd)
}

func (e interleaved) Query(key []byte, q *kvpb.QueryLeasesRequest) (*kvpb.QueryLeasesResponse, error) {
	e.before(key, nil)
	return e.Executor.Query(key, q)
}

func (c *cluster) interleave(before func(key []byte, cmd *kvpb.Command)) lease.Coordinator {
	co := c.leases[1].Coordinator(c.Context(), sharded)
	co.Executor = interleaved{co.Executor, before}
	return co
}

// A range refuses an attachment if it has just detached any lease of the same group. That does not show that the lease
// has ended.
func TestRefusedAttachmentIsNotMissingLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2)
		id := anchoredIn(1, 7)
		c.grant(id, 60)
		put := func(refusals int) error {
			_, err := c.interleave(func(key []byte, cmd *kvpb.Command) {
				if cmd.GetLeaseAttach() != nil && refusals > 0 {
					refusals--
					// Another lease with this ID is in the same group.
					other := &kvpb.LeaseDetach{Key: key, Id: id, GrantedRevision: 99}
					c.propose("0", &kvpb.Command{Body: &kvpb.Command_LeaseDetach{LeaseDetach: other}})
				}
			}).WriteAttached([]byte("0a"), &kvpb.Command{
				Body: &kvpb.Command_Put{Put: routertest.Encode(&pb.PutRequest{Key: []byte("0a"), Lease: id})},
			})
			return err
		}
		var throttled *base.Throttled
		if err := put(math.MaxInt); !errors.As(err, &throttled) {
			t.Errorf("put whose attachment is always refused = %v, want Throttled", err)
		}
		if err := put(10); err != nil {
			t.Errorf("put whose attachment is refused 10 times = %v, want success", err)
		}
	})
}

func TestLeaseIsListedOnceDuringMerge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2)
		want := []int64{anchoredIn(0, 1), anchoredIn(1, 1)}
		c.grant(want[0], 60)
		c.grant(want[1], 600)
		got, _, err := c.interleave(func(key []byte, _ *kvpb.Command) {
			if string(key) == "1" { // the first range has answered
				merge := &kvpb.Merge{ExpectedGeneration: c.descriptor(0).Generation, Right: c.freeze()}
				c.propose("0", &kvpb.Command{Body: &kvpb.Command_Merge{Merge: merge}})
				c.Nodes[1].Learn(c.descriptor(0))
			}
		}).List()
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("List() = %v, %v; want %v", got, err, want)
		}
	})
}

// Each attachment takes several round trips, and all count against the time-out of one request.
func TestLeasesOfOneWriteAreAttachedInParallel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const delay = time.Second
		c, puts := newCluster(t, 1, 2), &pb.TxnRequest{}
		for i, key := range []string{"0a", "0b", "0c"} {
			id := anchoredIn(1, int64(i))
			c.grant(id, 60)
			puts.Success = append(puts.Success, putOp(key, id))
		}
		slow := c.interleave(func(_ []byte, cmd *kvpb.Command) {
			if cmd.GetLeaseAttach() != nil {
				<-time.After(delay)
			}
		})
		write := &kvpb.Command{Body: &kvpb.Command_Txn{Txn: routertest.Encode(puts)}}
		start := time.Now()
		_, err := slow.WriteAttached([]byte("0a"), write)
		if took := time.Since(start); err != nil || took >= 2*delay {
			t.Errorf("got error %v after %s, want success after %s", err, took, delay)
		}
	})
}
