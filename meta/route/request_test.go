package route_test

import (
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
)

// A node that joined early may have cached a descriptor of sys that lists only the first node, which then restarts.
func TestEarlyDescriptorOfSysIsRefreshedAtOnce(t *testing.T) {
	for text, want := range map[string]bool{
		"r9 sys [-∞, +∞) gen 1: 1@n1 next 2":           true,
		"r9 sys [-∞, +∞) gen 5: 1@n1 2@n2 3@n3 next 4": false,
	} {
		d, err := desctest.Parse(text)
		if err != nil {
			t.Fatal(err)
		}
		cache, q := route.NewCache(10), route.Request{Keyspace: base.KeyspaceSys}
		cache.Put(d)
		refreshes := func() bool {
			q.Node(cache.ByID(9), route.LocalReplica{Node: 7})
			return q.Failed(cache, &base.NotLeader{Range: 9}, 1).Refresh != nil
		}
		if first, second := refreshes(), refreshes(); first != want || second {
			t.Errorf("%s: got the refreshes %t and %t, want %t and false", text, first, second, want)
		}
	}
}
