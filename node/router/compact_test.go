package router_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router/routertest"
)

func TestCompactCoversRangeThatSplitsMeanwhile(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	revision := put(t, c, c.Nodes[1], sharded, "z", "x")
	var split atomic.Bool
	c.Intercept(func(m routertest.Message) routertest.Fate {
		for _, req := range m.Requests {
			if req.Kind == kvpb.RequestKind_REQUEST_KIND_PROPOSE && !split.Swap(true) {
				c.Split(sharded, "m", routertest.ShardedRange+1)
			}
		}
		return routertest.Deliver
	})
	_, err := c.Nodes[2].Compact(c.Context(), sharded, &pb.CompactionRequest{Revision: revision})
	must(t, err)
	for _, key := range []string{"a", "z"} {
		d, err := c.Nodes[1].Descriptor(c.Context(), sharded, []byte(key))
		must(t, err)
		if got := c.Nodes[1].Store.View(base.RangeID(d.RangeId)).Counters.Compacted; int64(got) != revision {
			t.Errorf("the range of %q is compacted at %d, want %d", key, got, revision)
		}
	}
}

func TestCompactIsAmbiguousOnceOneRangeIsCompacted(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(2)
	revision := put(t, c, c.Nodes[1], sharded, "0", "x")
	c.Stop(2) // the only replica of the second range
	ctx, cancel := context.WithTimeout(c.Context(), time.Second)
	defer cancel()
	_, err := c.Nodes[1].Compact(ctx, sharded, &pb.CompactionRequest{Revision: revision})
	if _, ambiguous := errors.AsType[*base.Ambiguous](err); !ambiguous {
		t.Errorf("got %v, want an ambiguous outcome", err)
	}
}
