package membership

import (
	"cmp"
	"context"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file keeps a node away from members whose version is below base.VersionOldest. Such a member would admit the
// node and record its start, although the transport lets the two exchange no message. In the other direction, the
// Registrar refuses the older node.

// CheckOlderNodesStopped returns *Refused if the store is from a version that cannot run beside this release, and one
// of the nodes still runs such a version. The caller must not have raised the store's version yet, so that the node can
// return to its former release. A node that does not answer within ProbeTimeout counts as stopped.
//
// A store that has been upgraded always passes, so that a forgotten node cannot keep the others from restarting.
func (j *Joiner) CheckOlderNodesStopped(ctx context.Context, nodes []*metapb.NodeRecord) error {
	own := j.cfg.Store.Identity()
	if !base.ClusterVersion(own.ClusterVersion).Less(base.VersionOldest) {
		return nil
	}
	probeCtx, cancel := context.WithTimeout(ctx, j.cfg.ProbeTimeout)
	defer cancel()
	addresses := j.announceAddresses(nil /* found */, nodes)
	refusals := make([]error, len(addresses))
	var probes sync.WaitGroup
	for i, address := range addresses {
		probes.Go(func() {
			if id, err := probe(probeCtx, j.cfg.Dial, address); err == nil && id.ClusterId == own.ClusterId {
				refusals[i] = j.checkVersionOf(id)
			}
		})
	}
	probes.Wait()
	return cmp.Or(ctx.Err(), cmp.Or(refusals...))
}

// checkVersionOf returns *Refused if a member is too old to run beside this node.
func (j *Joiner) checkVersionOf(member *clusterpb.IdentityResponse) error {
	if v, _ := base.ParseRelease(member.Version); !v.Less(base.VersionOldest) {
		return nil
	}
	return Refusef("version %s cannot run beside version %s, which %s at %s runs: "+
		"stop all nodes and their agents, and then start them with the new version",
		j.cfg.Self.Version, member.Version, base.NodeID(member.NodeId), member.Address)
}
