package contract_test

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

func TestRoutesReportOneCopyThatDoesNotWork(t *testing.T) {
	d := newDatabase(t, 3, client.ShardGroupOptions{})
	routes, err := d.client.ShardMap(d.ctx, group, "")
	d.check(err)
	defer routes.Close()
	_, followers, _ := d.roles()
	awaitHealthy := func(condition string, want int) {
		d.storages[followers[0]].with(nil).latest.Notify()
		d.await(condition, func() bool {
			healthy := routes.Healthy(routes.Route(0))
			isListed := slices.ContainsFunc(healthy, func(m shard.Member) bool { return m.Node == followers[0].id })
			return len(healthy) == want && isListed == (want == 3)
		})
	}
	for name, fault := range map[string]func(*shard.Status){
		"blocked":    func(st *shard.Status) { st.Conditions = st.Conditions.With("hung", shard.Blocked, "it hangs") },
		"incomplete": func(st *shard.Status) { st.Held.Whole = false },
	} {
		d.storages[followers[0]].with(func(f *faults) { f.report = fault })
		awaitHealthy("the routes omit the "+name+" copy", 2)
		d.storages[followers[0]].with(func(f *faults) { f.report = nil })
		awaitHealthy("all copies are healthy again", 3)
	}
}
