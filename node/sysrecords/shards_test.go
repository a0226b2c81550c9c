package sysrecords

import (
	"context"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// oneRecordEach answers every read of a keyspace with the same record, if it has one.
type oneRecordEach map[base.KeyspaceID]proto.Message

func (r oneRecordEach) Range(_ context.Context, ks base.KeyspaceID, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	if r[ks] == nil {
		return &pb.RangeResponse{}, nil
	}
	value, err := proto.Marshal(r[ks])
	return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Value: value, ModRevision: 1}}}, err
}

func TestMissingRecordDoesNotProveDropOfGroup(t *testing.T) {
	group := &metapb.KeyspaceRecord{KeyspaceId: 100, ShardGroup: &metapb.ShardGroup{}}
	dropping := proto.CloneOf(group)
	dropping.State = metapb.KeyspaceState_KEYSPACE_STATE_DROPPING
	indexed := &metapb.RangeDescriptor{KeyspaceId: 100, RangeId: 7}
	for name, c := range map[string]struct {
		records oneRecordEach
		want    base.KeyspaceID
	}{
		"recorded":    {oneRecordEach{base.KeyspaceSys: group}, 100},
		"dropping":    {oneRecordEach{base.KeyspaceSys: dropping, base.KeyspaceMeta: indexed}, 0},
		"lost record": {oneRecordEach{base.KeyspaceMeta: indexed}, 100},
		"dropped":     {oneRecordEach{base.KeyspaceMeta: &metapb.RangeDescriptor{KeyspaceId: 101, RangeId: 8}}, 0},
	} {
		if got, err := KeyspaceOfShard(t.Context(), c.records, "pg", 7); err != nil || got != c.want {
			t.Errorf("%s: got %d and the error %v, want %d", name, got, err, c.want)
		}
	}
}
