package router_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router/routertest"
)

// addUninitialized makes a node create an uninitialized replica, which never gets its first snapshot because no node
// can reach its leader.
func addUninitialized(t *testing.T, c *routertest.Cluster, n *routertest.Node, id base.RangeID, leader base.NodeID) {
	t.Helper()
	frame := routertest.Encode(&kvpb.RaftFrame{Messages: []*kvpb.RaftMessage{{
		RangeId: uint64(id), FromReplica: 8, ToReplica: 9, Raft: routertest.Encode(&raftpb.Message{
			Type: raftpb.MsgHeartbeat.Enum(), From: new(uint64(8)), To: new(uint64(9)), Term: new(uint64(3)),
		}),
	}}})
	must(t, n.Store.HandleRaft(leader, frame))
	c.Until("the replica follows its leader", func() bool {
		st, ok := n.Store.State(id)
		return ok && st.LeaderNode == leader
	})
	if n.Store.Has(id) {
		t.Fatalf("the replica of %s is initialized", id)
	}
}

// A node's cached descriptor may list only the node itself, while its replica still waits for its first snapshot. The
// node must not keep sending requests to itself, whether for a data range or for a range of the index.
func TestUninitializedReplicaIsNotAsked(t *testing.T) {
	for name, ids := range map[string][]base.RangeID{
		"range":           {base.RangeDefault},
		"index":           {base.RangeMeta},
		"range and index": {base.RangeMeta, base.RangeDefault},
		"root":            {base.RangeRoot, base.RangeMeta, base.RangeDefault},
	} {
		t.Run(name, func(t *testing.T) {
			c := routertest.New(t, 2, nil)
			n := c.Nodes[2]
			for _, id := range ids {
				addUninitialized(t, c, n, id, 7)
				n.Forget(routertest.FirstRange(id))
				n.Learn(routertest.RangeOn(id, 1, 2))
			}
			put(t, c, n, base.KeyspaceDefault, "a", "1")
			for _, id := range ids {
				n.Learn(routertest.RangeOn(id, 9, 2)) // newer than the index entry, and wrong as well
			}
			expectValue(t, c, n, "a", "1")
			if reads, writes := c.Requests(read), c.Requests(propose); reads > 5 || writes != 1 {
				t.Errorf("sent %d reads and %d writes, want at most 5 (2 for each lookup) and 1", reads, writes)
			}
		})
	}
}

// A node that the descriptor lists, and whose replica is not initialized yet, asks the other nodes. That is no reason
// to read the index.
func TestJoiningReplicaAsksOthers(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	addUninitialized(t, c, n, base.RangeDefault, 7)
	n.Learn(routertest.RangeOn(base.RangeDefault, 6, 2, 3, 1)) // there is no node 3
	put(t, c, n, base.KeyspaceDefault, "a", "1")
	if reads, writes := c.Requests(read), c.Requests(propose); reads != 0 || writes != 1 {
		t.Errorf("sent %d reads and %d writes, want 0 and 1", reads, writes)
	}
}

// If all nodes that a descriptor names are gone, none of them tells where the range is. The index is read after they
// have been silent for longer than an election takes. The same applies to ranges of the index.
func TestRangeOfLostNodesIsLookedUp(t *testing.T) {
	for name, ids := range map[string][]base.RangeID{
		"range": {base.RangeDefault}, "index": {base.RangeMeta}, "range and index": {base.RangeMeta, base.RangeDefault},
		"root": {base.RangeRoot, base.RangeMeta, base.RangeDefault},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := routertest.New(t, 2, nil)
			n := c.Nodes[2]
			for _, id := range ids {
				n.Forget(routertest.FirstRange(id))
				n.Learn(routertest.RangeOn(id, 1, 3, 4))
			}
			put(t, c, n, base.KeyspaceDefault, "a", "1")
			expectValue(t, c, n, "a", "1")
		})
	}
}

// A node whose replica of root was removed remembers a descriptor that still lists it. It may never need a newer one.
func TestRootIsFoundDespiteStaleAnswerOfFirstNode(t *testing.T) {
	c := routertest.New(t, 3, nil)
	for id := base.NodeID(2); id <= 3; id++ {
		c.Nodes[id].Forget(routertest.FirstRange(base.RangeRoot))
		c.Nodes[id].Learn(routertest.RangeOn(base.RangeRoot, 1, 3, 1))
	}
	c.Nodes[2].ReverseNodes()
	put(t, c, c.Nodes[2], base.KeyspaceDefault, "a", "1")
}

// A node that joined early knows only the first replica of `sys` and of the index. When the node of that replica stops,
// requests must not wait for a second round of refreshes.
func TestRefreshContinuesAfterIndexIsFound(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	for _, id := range []base.RangeID{base.RangeRoot, base.RangeMeta, base.RangeSys} {
		n.Forget(routertest.FirstRange(id))
		n.Learn(routertest.RangeOn(id, 1, 3)) // there is no node 3
	}
	ctx, cancel := context.WithTimeout(t.Context(), route.RefreshAfter)
	defer cancel()
	if _, err := n.Get(ctx, base.KeyspaceSys, "a"); err != nil {
		t.Errorf("Get() = %v, want success before the next refresh is due", err)
	}
}

// Requests that wait for the same leader read the index together, and rarely. An older descriptor from there is
// ignored.
func TestElectionDoesNotOverloadIndex(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	known := routertest.RangeOn(base.RangeDefault, 9, 3, 4, 5) // fewer replicas would be looked up at once
	n.Learn(known)
	ctx, cancel := context.WithTimeout(t.Context(), route.RefreshAfter*5/4)
	defer cancel()
	var waiting sync.WaitGroup
	for range 50 {
		waiting.Go(func() {
			var notLeader *base.NotLeader
			if _, err := n.Put(ctx, base.KeyspaceDefault, "a", "1"); !errors.As(err, &notLeader) {
				t.Errorf("Put() without a leader = %v, want a NotLeader", err)
			}
		})
	}
	waiting.Wait()
	n.Stop() // ends a pending lookup
	if got := c.Requests(read); got != 2 {
		t.Errorf("sent %d reads, want 2: of root and of meta", got)
	}
	if got := n.Where(base.KeyspaceDefault, []byte("a")).Range; got != known {
		t.Errorf("cached descriptor = %v, want %v", got, known)
	}
}

// A node that reaches none of a range's voters refuses the first request soon, and later requests at once, without
// sending them. It serves requests again when the voters answer.
func TestIsolatedNodeRefuses(t *testing.T) {
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	expectValue(t, c, n, "a", "")
	c.Intercept(func(m routertest.Message) routertest.Fate {
		if m.To == 1 {
			return routertest.Lose
		}
		return routertest.Deliver
	})
	var notLeader *base.NotLeader
	if _, err := n.Range(c.Context(), base.KeyspaceDefault, all); !errors.As(err, &notLeader) { // detects the silence
		t.Fatalf("Range() = %v, want a NotLeader", err)
	}
	before := c.Requests(propose)
	began := time.Now()
	_, err := n.Put(c.Context(), base.KeyspaceDefault, "a", "1")
	if took := time.Since(began); !errors.As(err, &notLeader) || took > time.Second {
		t.Errorf("Put() = %v after %s, want a NotLeader within a second", err, took)
	}
	if got := c.Requests(propose) - before; got != 0 {
		t.Errorf("sent %d writes to a silent node, want 0", got)
	}
	c.Intercept(nil)
	c.Until("the node serves again", func() bool {
		_, err := n.Put(c.Context(), base.KeyspaceDefault, "a", "1")
		if err != nil && !errors.As(err, &notLeader) {
			t.Fatalf("Put() = %v, want success or a NotLeader", err)
		}
		return err == nil
	})
}

// A range has moved away from nodes that have become silent since. A node that reaches others finds the range, instead
// of refusing the request.
func TestRangeMovedFromSilentNodes(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, 2, nil)
	n := c.Nodes[2]
	n.Learn(routertest.RangeOn(base.RangeDefault, 4, 3, 4, 5))
	for id := base.NodeID(3); id <= 5; id++ {
		n.MarkSilent(id)
	}
	if _, err := n.Range(c.Context(), base.KeyspaceDefault, all); err != nil {
		t.Errorf("Range() = %v", err)
	}
}
