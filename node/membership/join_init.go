package membership

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// Init bootstraps a new cluster with this node as its first member, on an operator's request. All reachable nodes in
// --join must consent. The operator must ensure that no unreachable node has created, or will create, a cluster. Init
// can be repeated after a crash.
func (j *Joiner) Init(ctx context.Context) (*clusterpb.InitResponse, error) {
	if err := j.acquireTurn(ctx); err != nil {
		return nil, err
	}
	defer j.releaseTurn()
	if j.isMember() {
		id := j.outcome.Identity
		return nil, Refusef("%s is already %s of cluster %x: nothing to initialize",
			j.cfg.Self.Address, base.NodeID(id.NodeId), id.ClusterId)
	}
	seen, err := j.probeAll(ctx, noCluster)
	if err != nil {
		return nil, err
	}
	if seen.conflict != nil {
		return nil, Refusef("%w", seen.conflict)
	}
	if len(seen.members) > 0 {
		m := seen.members[0]
		return nil,
			Refusef(
				"%s, listed in {join}, is already part of cluster %x, so this node joins that cluster automatically: "+
					"to create another cluster, start this node without that address",
				m, m.id.ClusterId)
	}
	refusal, err := j.campaign(ctx, &clusterpb.ConsentRequest{
		CandidateStoreUuid: j.uuid, CandidateAddress: j.cfg.Self.Address, Init: true}, seen.waiting)
	switch {
	case errors.Is(err, errLostCandidacy):
		return nil, Refusef("%v: see cairn status", err)
	case err != nil:
		return nil, err
	case refusal != "":
		return nil, Refusef("%s", refusal)
	}
	id := j.outcome.Identity
	return &clusterpb.InitResponse{ClusterId: id.ClusterId, NodeId: id.NodeId}, nil
}
