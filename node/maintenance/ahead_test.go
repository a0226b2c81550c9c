package maintenance

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
)

func TestAheadIncludesHibernatedRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		c.Shard(1)
		revision := c.put(routertest.Sharded, "k", "v")
		time.Sleep(3 * store.HibernateAfter)
		if st, _ := c.Nodes[1].Store.State(routertest.ShardedRange); st.Descriptor != nil {
			t.Fatal("the range has not hibernated")
		}
		for lead, want := range map[time.Duration]int{maxUnreportedAhead: 0, maxUnreportedAhead + time.Second: 1} {
			now := func() int64 { return revision - lead.Microseconds() }
			m := &Maintenance{Replicas: c.replicas[1], cfg: Config{Identity: &metapb.StoreIdentity{}, UnixMicros: now}}
			if got := m.KeyspacesAheadOfClock(); len(got) != want {
				t.Errorf("%s ahead: got %v, want %d keyspaces", lead, got, want)
			}
		}
	})
}
