package ranges

import (
	"context"
	"errors"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
)

// A replica in quarantine (docs/design/storage.md) accepts no writes as a leader, and passes the leadership on. So the
// controller asks a replica before it transfers the leadership there. The replica cannot just ignore the transfer,
// because the leader has given up its lease by then, and the range would wait for an election.

// isQuarantined reports whether a follower has caught up, and still refers a reader to this node.
func (c *Controller) isQuarantined(ctx context.Context, d *metapb.RangeDescriptor, id base.ReplicaID) bool {
	replica := desc.Replica(d, id)
	if replica == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, quarantineProbeTime)
	defer cancel()
	follower := nodepb.NewReplicasClient(c.router.Conn(base.NodeID(replica.NodeId)))
	_, err := follower.Export(ctx, &kvpb.ExportRequest{RangeId: d.RangeId}) // without a revision, it reads no keys
	referral, ok := errors.AsType[*base.NotLeader](err)
	return ok && referral.HintNode == c.cfg.Node
}

// recheckQuarantined returns an obstacle for each replica that was found in quarantine, and still is.
func (c *Controller) recheckQuarantined(
	ctx context.Context, s *state, d *metapb.RangeDescriptor,
) map[base.ReplicaID]string {
	isReleased := func(id base.ReplicaID) bool { return !c.isQuarantined(ctx, d, id) }
	s.quarantined = slices.DeleteFunc(s.quarantined, isReleased)
	obstacles := make(map[base.ReplicaID]string)
	for _, id := range s.quarantined {
		obstacles[id] = "its replica differs from the majority"
	}
	return obstacles
}
