package shards

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
)

func TestMergeWaitsWhileNewCopyGrows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const growing = 3 * gatherTimeout
		start := time.Now()
		g := newGathering(func(context.Context, *metapb.RangeDescriptor, base.NodeID) *nodepb.CheckCopyResponse {
			return &nodepb.CheckCopyResponse{Bytes: int64(min(time.Since(start), growing))}
		})
		learner := &metapb.Replica{NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER}
		for !g.hasStalled(t.Context(), &metapb.RangeDescriptor{Replicas: []*metapb.Replica{learner}}) {
			sleep(t.Context(), time.Second)
		}
		if got, want := time.Since(start), growing+gatherTimeout+time.Second; got != want {
			t.Errorf("got that the move has stalled after %s, want %s", got, want)
		}
	})
}
