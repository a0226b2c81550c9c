package shards

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
)

func TestRestartSuccessors(t *testing.T) {
	able := []*metapb.Replica{{NodeId: 1}, {NodeId: 2}}
	for name, c := range map[string]struct {
		others    int
		preferred uint64
		want      []*metapb.Replica
	}{
		"one has the version":  {2, 2, able[1:]},
		"none has the version": {2, 0, able},
		"a voter is behind":    {3, 2, nil},
	} {
		if got := restartSuccessors(able, c.others, func(node uint64) bool {
			return node == c.preferred
		}); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestNodeThatCannotReadItsReplicaDoesNotRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := routertest.New(t, 1, nil)
		n := c.Nodes[1]
		<-time.After(store.HibernateAfter)
		n.SnapshotsFail.Store(true)
		c.Until("the range hibernates", func() bool { return n.Store.View(base.RangeRoot) == nil })

		h := &host{ctx: t.Context(), node: 1, store: n.Store}
		s := &Shards{host: h, registry: newRegistry(h, nil /* newCopy */)}
		record := &metapb.ShardCopy{Group: "orders", RangeId: uint64(base.RangeRoot)}
		s.registry.copies[base.RangeRoot] = newLocalCopy(h, s.registry, record)
		err := s.HandOverLeaders(t.Context(), time.Second)
		if err == nil || !strings.Contains(err.Error(), "cannot read whether it leads the shard orders/0") {
			t.Errorf("while reads fail: got %v, want a refusal", err)
		}
		n.SnapshotsFail.Store(false)
		if err := s.CheckStop(); err != nil {
			t.Errorf("after reads work again: %v", err)
		}
	})
}
