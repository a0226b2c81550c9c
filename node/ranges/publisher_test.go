package ranges

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/sysrecords"
)

// flakyIndex counts writes, and fails the first one.
type flakyIndex struct {
	sysrecords.KV
	writes int
}

func (f *flakyIndex) Write(
	ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	f.writes++
	if f.writes == 1 {
		return nil, errors.New("no leader")
	}
	return f.KV.Write(ctx, ks, key, cmd)
}

func TestPublisherWritesOncePerIndexRange(t *testing.T) {
	c, ks := routertest.New(t, 2, nil), base.KeyspaceID(200).AsManaged()
	first := routertest.FirstRange(base.RangeDefault)
	first.RangeId, first.KeyspaceId = 1000, uint64(ks)
	shards := initialRanges(&metapb.KeyspaceRecord{
		Name:       "orders",
		First:      first,
		ShardGroup: &metapb.ShardGroup{Shards: 1000, FirstSets: []*metapb.ReplicaSet{{Nodes: []uint64{1}}}},
	}, 0)
	c.Split(base.KeyspaceMeta, string(route.DescriptorKey(shards[400])), 500)

	index := &flakyIndex{KV: c.Nodes[2].Router}
	const dropped = 1007
	p := newPublisher(index, func(id base.RangeID) bool { return id != dropped }, slog.New(slog.DiscardHandler))
	p.add(shards...)
	for range 3 { // fails, succeeds, has nothing to do
		p.flush(t.Context())
	}
	start, end := route.IndexSpan(ks, nil)
	resp, err := index.Range(c.Context(), base.KeyspaceMeta, &pb.RangeRequest{
		Key:       start,
		RangeEnd:  end,
		CountOnly: true,
	})
	if err != nil || resp.Count != 999 || index.writes != 3 {
		t.Errorf("got %d entries after %d writes, error %v; want 999 after one failed and two successful writes",
			resp.GetCount(), index.writes, err)
	}
}

// timedIndex reports the time of each write of one descriptor.
type timedIndex struct {
	sysrecords.KV
	written chan time.Time
}

func (x timedIndex) Write(context.Context, base.KeyspaceID, []byte, *kvpb.Command) (proto.Message, error) {
	x.written <- time.Now()
	return &kvpb.PublishDescriptorsResponse{Handled: 1}, nil
}

func TestPublisherDelaysOnlyClosedEpochs(t *testing.T) {
	closed := &metapb.ShardLeader{Closed: true, Position: &metapb.ShardPosition{}}
	for name, next := range map[string]struct {
		leader    *metapb.ShardLeader
		unsettled bool
		want      time.Duration
	}{
		"opened":       {leader: &metapb.ShardLeader{}},
		"split":        {leader: closed, unsettled: true},
		"still closed": {leader: closed, want: closedPublishDelay},
	} {
		synctest.Test(t, func(t *testing.T) {
			index, start := timedIndex{written: make(chan time.Time, 2)}, time.Now()
			p := newPublisher(index, func(base.RangeID) bool { return true }, slog.New(slog.DiscardHandler))
			go p.run(t.Context())
			p.add(&metapb.RangeDescriptor{Generation: 1, ShardLeader: closed})
			synctest.Wait()
			settings := &metapb.ShardSettings{Unsettled: next.unsettled}
			p.add(&metapb.RangeDescriptor{Generation: 2, ShardLeader: next.leader, Shard: settings})
			if got := (<-index.written).Sub(start); got != next.want {
				t.Errorf("%s: got the first write after %s, want %s", name, got, next.want)
			}
		})
	}
}
