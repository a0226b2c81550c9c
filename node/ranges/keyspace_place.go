package ranges

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A new range starts with all the voters that its policy asks for, so its first write is as durable as any later one. A
// majority of the voters suffices to create the range. The other voters get their replicas from the range's leader.

// awaitLayout returns the layout of a new keyspace. It retries for a while, because this node may have just joined and
// not have heard of the other nodes yet.
func (m *Keyspaces) awaitLayout(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) (layout, error) {
	stored, err := sysrecords.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return layout{}, err
	}
	for began := time.Now(); ; {
		facts := layoutFacts{policies: stored}
		facts.up, facts.down = m.cfg.Nodes(ctx)
		if m.cfg.Health != nil {
			facts.health = m.cfg.Health()
		}
		l, err := planLayout(req, facts)
		mayImprove := facts.hasStorageFault(req.Name) && time.Since(began) < faultWait
		if err == nil && !mayImprove || time.Since(began) > majorityWait {
			return l, err
		}
		if err := pause(ctx); err != nil {
			return layout{}, err
		}
	}
}

// newGroupID returns shard.Copy.GroupID for a new group. It is higher than that of any earlier group. Its lower half is
// random, because all clusters number their keyspaces alike.
func newGroupID(ks base.KeyspaceID) uint64 {
	const aboveKeyspaceIDs = 1 << 62
	return aboveKeyspaceIDs | ks.Number()<<32 | uint64(rand.Uint32())
}

// initialRanges returns up to createBatch initial descriptors of a keyspace, beginning at the shard whose number is
// given.
func initialRanges(rec *metapb.KeyspaceRecord, first int) (out []*metapb.RangeDescriptor) {
	if rec.ShardGroup == nil {
		return []*metapb.RangeDescriptor{rec.First}
	}
	for i := first; i < min(first+createBatch, rangeCount(rec)); i++ {
		out = append(out, reshard.InitialShard(rec, i))
	}
	return out
}

// nodeAnswer is a node's answer to the request to create or remove replicas.
type nodeAnswer struct {
	node base.NodeID
	err  error
}

// errPending stands for the answer of a node that has not answered yet.
var errPending = errors.New("no answer yet")

// placeReplicas creates the replicas of initialRanges, and returns when a majority of each range exists. It waits for
// the slower nodes for another majorityGrace, because the leader would have to send a snapshot for each missing
// replica.
func (m *Keyspaces) placeReplicas(ctx context.Context, req *nodepb.CreateReplicasRequest) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ranges := initialRanges(req.Keyspace, int(req.FirstShard))
	latest, answers := map[base.NodeID]error{}, make(chan nodeAnswer)
	for _, d := range ranges {
		for _, r := range d.Replicas {
			latest[base.NodeID(r.NodeId)] = errPending
		}
	}
	for node := range latest {
		go m.createReplicasOn(ctx, node, req, answers)
	}
	allHaveQuorum := func(counts func(error) bool) bool {
		return !slices.ContainsFunc(ranges, func(d *metapb.RangeDescriptor) bool {
			return !desc.HasQuorum(d, func(n base.NodeID) bool { return counts(latest[n]) })
		})
	}
	var grace <-chan time.Time
	for {
		var a nodeAnswer
		select {
		case a = <-answers:
			latest[a.node] = a.err
		case <-grace:
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
		switch placed := allHaveQuorum(func(err error) bool { return err == nil }); {
		case placed && !slices.Contains(slices.Collect(maps.Values(latest)), errPending):
			return nil
		case placed && grace == nil:
			grace = time.After(majorityGrace)
		case !allHaveQuorum(func(err error) bool { return err == nil || err == errPending || isUnanswered(err) }):
			return a.err // this answer has made a majority impossible
		}
	}
}

// createReplicasOn asks a node to create its replicas, and sends the result of each attempt to the channel. It asks
// again while the node cannot be reached, because it may have just joined.
func (m *Keyspaces) createReplicasOn(
	ctx context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest, answers chan<- nodeAnswer,
) {
	for {
		err := m.cfg.Cluster.CreateReplicas(ctx, node, req)
		select {
		case answers <- nodeAnswer{node, err}:
		case <-ctx.Done():
			return
		}
		if !isUnanswered(err) || pause(ctx) != nil {
			return
		}
	}
}

// isUnanswered reports whether a call failed because the node could not be reached in time.
func isUnanswered(err error) bool {
	_, unreachable := errors.AsType[*base.NotLeader](err)
	return unreachable || status.Code(err) == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
}
