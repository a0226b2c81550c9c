package server

import (
	"bytes"
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// refuseOldShardMap keeps a client of release 0.2 from loading the map of a partitioned group, because the client would
// take it for a modulo group. Such a client sends no version. But it starts to load a map by counting the entries of
// exactly route.IndexSpan, which later clients never do.
func (c *services) refuseOldShardMap(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) error {
	if ks != base.KeyspaceMeta || !req.CountOnly {
		return nil
	}
	group, _, _ := route.DecodeIndexKey(req.Key)
	if start, end := route.IndexSpan(group, nil); !bytes.Equal(req.Key, start) || !bytes.Equal(req.RangeEnd, end) {
		return nil
	}
	records, err := c.node().Keyspaces.List(ctx)
	for _, rec := range records {
		if rec.KeyspaceId == uint64(group) &&
			rec.ShardGroup.GetPartition() != metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED {
			return status.Error(codes.InvalidArgument,
				"the group is partitioned, so this client would misroute keys: use a client of release 0.3 or later")
		}
	}
	return err
}
