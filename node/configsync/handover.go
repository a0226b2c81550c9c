package configsync

import (
	"context"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// handOver moves the leadership of shards away from this node, because their local copies must restart to apply a
// version. It does so only if a rollout is waiting for this node. It prefers successors that already have the version,
// because any other successor would have to hand over again.
func (d *Delivery) handOver(r Receiver, t *metapb.Targets, version uint64, ids []shard.ID) {
	if r.HandOver == nil || len(t.Rollouts) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(d.ctx, inspectTimeout)
	defer cancel()
	ops, _ := sysrecords.Operations(ctx, d.cfg.Sys) // the next inspection tries again
	for _, op := range ops {
		if waitsFor(op, d.cfg.Host.OwnRecord().NodeId, r.Document, version) {
			r.HandOver(ctx, r.Group, ids, func(node uint64) bool {
				// Passed lists the nodes with the new version. A rollback prefers the other nodes.
				return slices.Contains(op.Rollout.Passed, node) != op.Rollout.Reverting
			})
		}
	}
}

// waitsFor reports whether an operation has reserved a node, and waits until a version of a document is in effect on
// that node.
func waitsFor(op *metapb.Operation, node uint64, document string, version uint64) bool {
	r := op.GetRollout()
	target := r.GetTo()
	if r.GetReverting() {
		target = r.From
	}
	return op.State == metapb.OperationState_OPERATION_STATE_RUNNING &&
		r.GetPhase() == metapb.RolloutPhase_ROLLOUT_PHASE_APPLYING &&
		r.Document == document && target == version && slices.Contains(op.Nodes, node)
}
