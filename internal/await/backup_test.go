package await

import (
	"context"
	"testing"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// backupLeader is a new leader whose clock shows 1000, and whose repository has one backup.
type backupLeader struct {
	clusterpb.ClusterClient
	backup *metapb.ShardBackup
}

func (l backupLeader) BackUpShard(
	_ context.Context, req *clusterpb.BackUpShardRequest, _ ...grpc.CallOption,
) (*clusterpb.BackUpShardResponse, error) {
	if req.SinceUnixMicros == 0 {
		return &clusterpb.BackUpShardResponse{SinceUnixMicros: 1000, Waiting: "the backup is about to start"}, nil
	}
	return &clusterpb.BackUpShardResponse{SinceUnixMicros: req.SinceUnixMicros, Backup: l.backup}, nil
}

// The clock of the first leader was behind, and has dated the request at 100.
func TestEarlierBackupDoesNotAnswerRequestAfterFailover(t *testing.T) {
	earlier := []*metapb.ShardBackup{{Name: "old", StartedUnixMicros: 500}}
	for name, wantSince := range map[string]int64{"old": 1000, "new": 100} {
		leader := backupLeader{backup: &metapb.ShardBackup{Name: name, StartedUnixMicros: 500}}
		resp, err := requestNewBackup(t.Context(), leader, &clusterpb.BackUpShardRequest{SinceUnixMicros: 100}, earlier)
		if err != nil || resp.SinceUnixMicros != wantSince || resp.Backup.GetName() == "old" {
			t.Errorf("the leader has the backup %q: got %v, %v; want a request of the time %d",
				name, resp, err, wantSince)
		}
	}
}
