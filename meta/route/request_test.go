package route_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
)

// A node that joined early may have cached a descriptor that lists only the first node, which then fails.
func TestEarlyDescriptorOfFirstRangeIsRefreshedAtOnce(t *testing.T) {
	for text, want := range map[string]bool{
		"r9 sys [-∞, +∞) gen 1: 1@n1 next 2":           true,
		"r9 meta [-∞, +∞) gen 1: 1@n1 next 2":          true,
		"r9 default [-∞, +∞) gen 1: 1@n1 next 2":       true,
		"r9 ks100 [-∞, +∞) gen 1: 1@n1 next 2":         false,
		"r9 sys [-∞, +∞) gen 5: 1@n1 2@n2 3@n3 next 4": false,
	} {
		d, err := desctest.Parse(text)
		if err != nil {
			t.Fatal(err)
		}
		cache, q := route.NewCache(10), route.Request{Keyspace: base.KeyspaceID(d.KeyspaceId)}
		cache.Put(d)
		now := base.Instant(1)
		refreshes := func() bool {
			q.Node(cache.ByID(9), route.LocalReplica{Node: 7})
			return q.Failed(cache, &base.NotLeader{Range: 9}, now).Refresh != nil
		}
		if first, second := refreshes(), refreshes(); first != want || second {
			t.Errorf("%s: got the refreshes %t and %t, want %t and false", text, first, second, want)
		}
		now = now.Add(route.EarlyRefreshAfter)
		if again := refreshes(); again != want {
			t.Errorf("%s: got the refresh %t after the first one has failed, want %t", text, again, want)
		}
	}
}

// The election wakes the request. If it then tried the node whose turn it is, it would back off again.
func TestRequestTriesNewLeaderFirst(t *testing.T) {
	d := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{{NodeId: 1}, {NodeId: 2}, {NodeId: 3}}}
	for failures := range 8 {
		var q route.Request
		local := route.LocalReplica{Node: 3, Initialized: true, Leader: 1}
		for range failures {
			q.Node(d, local)
			q.Failed(route.NewCache(1), &base.NotLeader{}, 0 /* now */)
		}
		local.Leader = 2
		if got := q.Node(d, local); got != 2 {
			t.Errorf("after %d failures: got %s, want the new leader n2", failures, got)
		}
	}
}
