package operations

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// Cluster is the cluster as a Manager sees it. It returns the errors of internal/base.
type Cluster interface {
	sysrecords.KV
	// Descriptor returns the range that holds key, from a replica that has applied all committed entries.
	Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error)
	// NodeStatus requests the status of a node. If ranges is set, the status lists the node's replicas.
	NodeStatus(ctx context.Context, node base.NodeID, ranges bool) (*clusterpb.NodeStatusResponse, error)
	// Report requests the sizes of the ranges that a node leads.
	Report(ctx context.Context, node base.NodeID, req *kvpb.ReportRequest) (*kvpb.ReportResponse, error)
	// MarkReplacement commits a command in the range of a shard, and returns the descriptor afterwards.
	MarkReplacement(context.Context, *metapb.RangeDescriptor, *kvpb.MarkReplacement) (*metapb.RangeDescriptor, error)
	// Replace asks a node's copy of a shard for a step of a restore or an upgrade.
	Replace(ctx context.Context, node base.NodeID, req *nodepb.ReplaceRequest) (*nodepb.ReplaceResponse, error)
	// Explain asks the scheduler of a range for its decision, and returns it with the scheduler's node.
	Explain(ctx context.Context, d *metapb.RangeDescriptor, from base.NodeID) (*metapb.Explanation, base.NodeID, error)
	// Health returns the known health of the nodes. Healthy nodes may be missing. It also returns the node that judged
	// the health, and the age of that judgement.
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
	// WantAllHealth makes Health include the healthy nodes too. It blocks until their data has arrived, or for the
	// given time at most.
	WantAllHealth(wait time.Duration)
}

// Members knows the other nodes. membership.Members implements it.
type Members interface {
	NodeStatus(ctx context.Context, node base.NodeID, ranges bool) (*clusterpb.NodeStatusResponse, error)
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
	// WantAllHealth makes Health include the healthy nodes too. It blocks until their data has arrived, or for the
	// given time at most.
	WantAllHealth(wait time.Duration)
}

// NewCluster returns a Cluster that sends its requests through the router.
func NewCluster(rt *router.Router, m Members) Cluster { return remoteCluster{rt, m} }

type remoteCluster struct {
	*router.Router
	Members
}

// Report implements Cluster.
func (c remoteCluster) Report(
	ctx context.Context, node base.NodeID, req *kvpb.ReportRequest,
) (*kvpb.ReportResponse, error) {
	return nodepb.NewRangesClient(c.Conn(node)).Report(ctx, req)
}

// MarkReplacement implements Cluster.
func (c remoteCluster) MarkReplacement(
	ctx context.Context, d *metapb.RangeDescriptor, mark *kvpb.MarkReplacement,
) (*metapb.RangeDescriptor, error) {
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{Replacement: mark}}}
	resp, err := c.Write(ctx, base.KeyspaceID(d.KeyspaceId), d.Start, cmd)
	if err != nil {
		return nil, err
	}
	return resp.(*kvpb.ChangeShardResponse).Descriptor_, nil
}

// Replace implements Cluster.
func (c remoteCluster) Replace(
	ctx context.Context, node base.NodeID, req *nodepb.ReplaceRequest,
) (*nodepb.ReplaceResponse, error) {
	return nodepb.NewShardsClient(c.Conn(node)).Replace(ctx, req)
}

// Explain implements Cluster. The scheduler of a range runs on the leader of the index range that lists the range. No
// index lists root, whose scheduler runs on its own leader.
func (c remoteCluster) Explain(
	ctx context.Context, d *metapb.RangeDescriptor, from base.NodeID,
) (out *metapb.Explanation, by base.NodeID, err error) {
	index, key := base.KeyspaceRoot, []byte(nil)
	if ks, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId)); ok {
		index, key = ks, route.DescriptorKey(d)
	}
	err = c.OnLeader(ctx, index, key, func(ctx context.Context, l router.Leader) error {
		by = l.Node
		resp, err := nodepb.NewSchedulerClient(l.Conn).Explain(ctx, &nodepb.ExplainRequest{
			IndexRangeId: l.Range.RangeId,
			Descriptor_:  d,
			FromNode:     uint64(from),
		})
		out = resp.GetExplanation()
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	return out, by, nil
}

// Store is this node's store. store.Store implements it.
type Store interface {
	State(base.RangeID) (raftgroup.StateChange, bool)
	Has(base.RangeID) bool
	// Transfer starts a leadership transfer, unless clients would have to wait for the target to catch up. For a shard,
	// force starts it anyway.
	Transfer(ctx context.Context, id base.RangeID, to base.ReplicaID, force bool)
	// Obstacle returns why the copy on the given node must not take over a shard now, or "". This node must lead the
	// shard.
	Obstacle(ctx context.Context, id base.RangeID, to base.NodeID) string
	// Lags reports whether the copy on the given node is known not to have caught up.
	Lags(ctx context.Context, id base.RangeID, to base.NodeID) bool
	Now() base.Instant
}

// CheckSuccessor is the dry run of Transfer. It returns an error if the target's copy of a shard could not take over,
// or does not catch up within catchUpWait.
func (m *Manager) CheckSuccessor(ctx context.Context, id base.RangeID, to base.NodeID) error {
	if err := m.checkObstacle(ctx, id, to); err != nil {
		return err
	}
	for deadline := time.Now().Add(catchUpWait); m.cfg.Store.Lags(ctx, id, to); {
		if time.Now().After(deadline) {
			return refuse(fmt.Sprintf("the copy on %s has not caught up", to),
				"see the reason with cairn shard show "+id.String())
		}
		select {
		case <-time.After(catchUpPoll):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (m *Manager) checkObstacle(ctx context.Context, id base.RangeID, to base.NodeID) error {
	if why := m.cfg.Store.Obstacle(ctx, id, to); why != "" {
		return refuse(fmt.Sprintf("%s cannot take over: %s", to, why),
			"correct that, choose another node, or risk an outage with --force")
	}
	return nil
}

// Transfer transfers the leadership of a range that this node leads to another voter, and waits until that voter leads.
// Raft may drop a transfer, so the request is repeated until the target leads, a third node leads, or ctx ends. Without
// force, Transfer refuses a target whose copy of a shard could not take over.
func (m *Manager) Transfer(ctx context.Context, id base.RangeID, to base.NodeID, force bool) error {
	tick := time.NewTicker(transferPoll)
	defer tick.Stop()
	var requestedAt time.Time
	for {
		st, ok := m.cfg.Store.State(id)
		switch {
		case ok && st.LeaderNode == to:
			// For a shard, also wait for the database's copy, which takes over after the Raft replica.
			if st.Descriptor.GetShard() == nil || st.Descriptor.Shard.Upstream != "" ||
				st.Descriptor.ShardLeader.GetNodeId() == uint64(to) {
				return nil
			}
		case st.Descriptor.GetShard() != nil && st.LeaderNode != 0 && st.LeaderNode != m.cfg.Node:
			return status.Errorf(codes.Aborted,
				"the leader of %s is now %s: see the reason with cairn shard show %[1]s, and try again",
				id, st.LeaderNode)
		case !ok || st.LeaderNode != 0 && st.LeaderNode != m.cfg.Node:
			return status.Errorf(codes.Aborted, "the leader of %s is now %s: try again", id, st.LeaderNode)
		}
		onTarget := func(r *metapb.Replica) bool { return base.NodeID(r.NodeId) == to }
		if i := slices.IndexFunc(st.Descriptor.GetReplicas(), onTarget); i >= 0 && st.LeaderNode != to {
			if err := m.checkObstacle(ctx, id, to); err == nil || force {
				m.cfg.Store.Transfer(ctx, id, base.ReplicaID(st.Descriptor.Replicas[i].ReplicaId), force)
				requestedAt = time.Now()
			} else if time.Since(requestedAt) > obstacleGrace {
				return err
			}
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			if st.Descriptor.GetShard() != nil {
				return status.Errorf(codes.Unavailable,
					"hand-over to %s timed out for %s: see the reason with cairn shard show %[2]s", to, id)
			}
			return status.Errorf(codes.Unavailable,
				"transfer of leadership to %s timed out for %s: the node may be down, or its replica behind; "+
					"check with cairn range why %[2]s",
				to, id)
		}
	}
}
