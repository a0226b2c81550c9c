package router_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
)

const (
	propose = kvpb.RequestKind_REQUEST_KIND_PROPOSE
	read    = kvpb.RequestKind_REQUEST_KIND_READ
	page    = kvpb.RequestKind_REQUEST_KIND_PAGE
	changes = kvpb.RequestKind_REQUEST_KIND_CHANGES
	ping    = kvpb.RequestKind_REQUEST_KIND_PING

	sharded = routertest.Sharded
)

// all is the span of a whole keyspace.
var all = &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// put writes a key, and returns the revision.
func put(t testing.TB, c *routertest.Cluster, n *routertest.Node, ks base.KeyspaceID, key, value string) int64 {
	t.Helper()
	revision, err := n.Put(c.Context(), ks, key, value)
	must(t, err)
	return revision
}

func expectValue(t testing.TB, c *routertest.Cluster, n *routertest.Node, key, want string) {
	t.Helper()
	got, err := n.Get(c.Context(), base.KeyspaceDefault, key)
	if err != nil || got != want {
		t.Errorf("Get(%q) through %s = %q, %v; want %q", key, n.ID, got, err, want)
	}
}

// A node that knows only the root range reads the index twice to find any key, and then caches the ranges.
func TestLookupReadsIndexTwice(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	if revision := put(t, c, n, base.KeyspaceDefault, "a", "1"); revision != 2 {
		t.Errorf("revision = %d, want 2", revision)
	}
	if got := c.Requests(read); got != 2 {
		t.Errorf("the lookup sent %d reads, want 2: of root and of meta", got)
	}
	expectValue(t, c, n, "a", "1")
	resp, err := n.ReadTxn(c.Context(), base.KeyspaceDefault, &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a")}}}}})
	if err != nil || !resp.Succeeded || string(resp.Responses[0].GetResponseRange().Kvs[0].Value) != "1" {
		t.Errorf("ReadTxn() = %v, %v; want value 1", resp, err)
	}
	if reads, writes := c.Requests(read), c.Requests(propose); reads != 3 || writes != 1 {
		t.Errorf("sent %d reads and %d writes, want 3 and 1", reads, writes)
	}
	if root, err := n.Root(c.Context()); err != nil || root.RangeId != uint64(base.RangeRoot) {
		t.Errorf("Root() = %v, %v", root, err)
	}
}

// A stale descriptor is replaced: the node that it names refuses the request, and the index is read again.
func TestStaleDescriptorIsReplaced(t *testing.T) {
	c := routertest.New(t, 3, nil)
	n := c.Nodes[2]
	n.Learn(routertest.RangeOn(base.RangeDefault, 1, 3))
	put(t, c, n, base.KeyspaceDefault, "a", "1")
	// This descriptor is newer than the index entry, but must be dropped as well.
	n.Learn(routertest.RangeOn(base.RangeDefault, routertest.Generation+4, 3))
	expectValue(t, c, n, "a", "1")
}

// A node without a replica may know only a part of a range that was split since. It must not refuse a request because
// of keys in several ranges.
func TestNodeWithoutReplicaDoesNotRefuseKeys(t *testing.T) {
	c := routertest.New(t, 3, nil)
	for id := base.NodeID(2); id <= 3; id++ {
		c.Nodes[id].Learn(routertest.RangeOn(base.RangeDefault, 1, 3))
	}
	put(t, c, c.Nodes[2], base.KeyspaceDefault, "a", "1")
}

func TestDescriptorAfterSplit(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	before, err := n.Descriptor(c.Context(), base.KeyspaceMeta, []byte("a"))
	must(t, err)
	c.Split(base.KeyspaceMeta, "k", 100)
	for _, key := range []string{"z", "a", "z"} {
		want := before.RangeId
		if key == "z" {
			want = 100
		}
		d, err := n.Descriptor(c.Context(), base.KeyspaceMeta, []byte(key))
		if err != nil || d.RangeId != want {
			t.Errorf("Descriptor(%q) = %v, %v; want range %d", key, d, err, want)
		}
	}
	// An attempt must not write into a descriptor that the cache has.
	if d := n.Where(base.KeyspaceMeta, []byte("a")).Range; d.GetRangeId() != before.RangeId ||
		string(d.GetEnd()) != "k" {
		t.Errorf("cached descriptor of %q = %v, want range %d up to %q", "a", d, before.RangeId, "k")
	}
}

// A request that was not sent is tried at the next node.
func TestUnsentRequestIsRepeated(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	n.Learn(routertest.RangeOn(base.RangeDefault, 6, 3, 1)) // there is no node 3
	put(t, c, n, base.KeyspaceDefault, "a", "1")
	n.Learn(routertest.RangeOn(base.RangeDefault, 7, 3, 4, 1))
	expectValue(t, c, n, "a", "1")
	if got := c.Requests(propose); got != 1 {
		t.Errorf("sent %d writes, want 1", got)
	}
}

// A leader hint is followed once: if the attempt there fails, the next one goes to the range's nodes.
func TestLeaderHintIsFollowedOnce(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	n.Learn(routertest.RangeOn(base.RangeDefault, 6, 1))
	var asked []base.NodeID
	err := n.OnLeader(c.Context(), base.KeyspaceDefault, []byte("a"), func(ctx context.Context, l router.Leader) error {
		asked = append(asked, l.Node)
		switch len(asked) {
		case 1:
			return &base.NotLeader{Range: base.RangeDefault, HintNode: 7}
		case 2:
			return n.Call(ctx, l.Node, base.RangeDefault, read, nil, &pb.RangeResponse{}) // node 7 is unreachable
		}
		return nil
	})
	if err != nil || len(asked) != 3 || asked[1] != 7 || asked[2] != 1 {
		t.Errorf("asked %v, %v; want [n1 n7 n1]", asked, err)
	}
}

func TestCommandWithoutBodyIsRefused(t *testing.T) {
	c := routertest.New(t, 2, nil)
	for id, n := range c.Nodes {
		if _, err := n.Write(c.Context(), base.KeyspaceDefault, nil, &kvpb.Command{}); err == nil {
			t.Errorf("Write() of an empty command through %s succeeded", id)
		}
	}
}

// Writes are timed at the node that leads the range, not at the one that sends them there.
func TestWritesAreTimedAtLeader(t *testing.T) {
	c := routertest.New(t, 2, nil)
	before := c.Nodes[1].Store.WriteLatency().Totals().Count
	for _, n := range c.Nodes {
		put(t, c, n, base.KeyspaceDefault, "k", "v")
	}
	if got := c.Nodes[1].Store.WriteLatency().Totals().Count - before; got != 2 {
		t.Errorf("the leader timed %d writes, want 2", got)
	}
	if got := c.Nodes[2].Store.WriteLatency().Totals().Count; got != 0 {
		t.Errorf("the other node timed %d writes, want 0", got)
	}
}

func TestStoppedRouterRefuses(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	n.Stop()
	_, err := n.Write(c.Context(), base.KeyspaceDefault, []byte("a"), routertest.Put("a", "1"))
	if !errors.Is(err, base.ErrStopped) {
		t.Errorf("Write() after Stop = %v, want %v", err, base.ErrStopped)
	}
}

func TestReadOnLaggingFollowerGoesToLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, leader := newReplicated(t)
		follower := c.Nodes[leader.ID%3+1]
		c.Lag(follower.ID)
		put(t, c, leader, sharded, "a", "new")
		ctx, cancel := context.WithTimeout(c.Context(), 3*time.Second)
		defer cancel()
		if got, err := follower.Get(ctx, sharded, "a"); err != nil || got != "new" {
			t.Errorf("got %q and %v, want the new value", got, err)
		}
	})
}
