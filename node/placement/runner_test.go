package placement

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// A later page overrides an earlier one: r2 and r3 end, and r3 is led again.
func TestMergePages(t *testing.T) {
	of := func(ids ...uint64) (out []*kvpb.RangeReport) {
		for _, id := range ids {
			out = append(out, &kvpb.RangeReport{Descriptor_: &metapb.RangeDescriptor{RangeId: id}})
		}
		return out
	}
	whole := &kvpb.ReportResponse{All: true, Version: 3, More: true, Ranges: of(1, 2, 3)}
	mergePage(whole, &kvpb.ReportResponse{Version: 5, More: true, Ranges: of(4), Ended: []uint64{2, 3}})
	mergePage(whole, &kvpb.ReportResponse{Version: 7, Ranges: of(3)})
	want := &kvpb.ReportResponse{All: true, Version: 7, Ranges: of(1, 4, 3), Ended: []uint64{2, 3}}
	if !proto.Equal(whole, want) {
		t.Errorf("got %v, want %v", whole, want)
	}
}

func TestNoSchedulerBeforePoliciesAreRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := New(Config{}, nil, nil, nil, nil) // starting a scheduler would use the store
		p.OnReplicaChanged(raftgroup.StateChange{
			Range:      base.RangeRoot,
			Descriptor: &metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceRoot)},
		})
		p.wg.Go(p.run)
		synctest.Wait()
		p.Stop()
		if _, pending := p.changed[base.RangeRoot]; !pending {
			t.Error("the index range was checked, or forgotten, before the policies were read")
		}
	})
}

// noMembers knows no nodes.
type noMembers struct{ Members }

func (noMembers) Nodes() []*metapb.NodeRecord                                { return nil }
func (noMembers) Health() ([]*metapb.NodeHealth, base.NodeID, time.Duration) { return nil, 0, 0 }
func (noMembers) WantAllHealth(time.Duration)                                {}

func TestSchedulerStartsAfterFailedRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := routertest.New(t, 1, nil)
		n := c.Nodes[1]
		<-time.After(store.HibernateAfter)
		n.SnapshotsFail.Store(true)
		c.Until("the root range hibernates", func() bool { return n.Store.View(base.RangeRoot) == nil })

		p := New(Config{Node: 1, UnixMicros: func() int64 { return 0 }}, n.Store, n.Router, noMembers{}, nil)
		defer p.Stop()
		close(p.loaded)
		root := routertest.FirstRange(base.RangeRoot)
		p.OnReplicaChanged(raftgroup.StateChange{Range: base.RangeRoot, Descriptor: root})
		p.wg.Go(p.run)
		synctest.Wait()
		if p.runner(base.RangeRoot) != nil {
			t.Fatal("the scheduler has started although the read has failed")
		}
		n.SnapshotsFail.Store(false)
		c.Until("the scheduler starts", func() bool { return p.runner(base.RangeRoot) != nil })
	})
}
