package sim

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file checks that no replica change leaves a range without a quorum of live voters.

// downNoticeTime is the time after which the leader of every range must know that a node is down or isolated. Until
// then, a replica change may still assume that the node is alive.
const downNoticeTime = 2*keepaliveTimeout + controllerInterval

// checkReplicaChange checks a committed replica change.
func (r *rules) checkReplicaChange(old, updated *metapb.RangeDescriptor) {
	w := r.world
	if desc.SameNodes(old, updated) && !desc.Joint(old) && !desc.Joint(updated) {
		return
	}
	w.count("replica changes checked for quorum")
	if w.hasLiveQuorum(old) && !w.hasLiveQuorum(updated) {
		w.violate("replica changes keep a quorum", "%s had a quorum of live voters, but %s does not",
			desc.Format(old), desc.Format(updated))
	}
}

// hasLiveQuorum reports whether a range has a quorum of live voters.
func (w *world) hasLiveQuorum(d *metapb.RangeDescriptor) bool {
	return hasQuorum(d, func(n base.NodeID) bool { return w.hasLiveReplica(d, n) })
}

// hasQuorum reports whether the voters for which counts returns true are a majority. In a joint configuration, they
// must be a majority of both the old and the new voters.
func hasQuorum(d *metapb.RangeDescriptor, counts func(base.NodeID) bool) bool {
	var all, up [2]int
	for _, rep := range d.Replicas {
		inNew, inOld := desc.Votes(rep.Role)
		for half, in := range []bool{inNew, inOld} {
			if in {
				all[half]++
				if counts(base.NodeID(rep.NodeId)) {
					up[half]++
				}
			}
		}
	}
	return 2*up[0] > all[0] && 2*up[1] > all[1]
}

// hasLiveReplica reports whether a node is up with an initialized replica, or was so recently.
func (w *world) hasLiveReplica(d *metapb.RangeDescriptor, id base.NodeID) bool {
	n := w.node(id)
	if n == nil {
		return false
	}
	if n.process == nil {
		return n.diedAt > 0 && w.now-n.diedAt < downNoticeTime
	}
	return n.process.store.View(base.RangeID(d.RangeId)) != nil
}
