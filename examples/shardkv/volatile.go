package shardkv

import (
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file has the volatile mode, which uses what shard.Mode.Async allows. A leader then acknowledges a write without
// a sync, and serves without waiting for its followers.

// AllowVolatile makes the copies of asynchronous groups volatile. Call it before Cairn starts.
func (d *DB) AllowVolatile() { d.allowsVolatile = true }

// rollback is the state of a volatile copy that has restarted, and may have lost the end of its log.
type rollback struct {
	goal *kvpb.Position // the end of the first leader's log that the copy has seen since; nil before that
}

func (r *replica) guarantees() shard.Guarantees {
	return shard.Guarantees{Fencing: shard.FencingBuiltIn, Volatile: r.meta.Volatile}
}

// endRollbackIfCaughtUp is called when the copy's log is a prefix of a leader's log, which ends at leaderEnd.
func (r *replica) endRollbackIfCaughtUp(leaderEnd *kvpb.Position) {
	if r.rollback == nil {
		return
	}
	if r.rollback.goal == nil {
		r.rollback.goal = leaderEnd
	}
	if hasReached(r.meta.Last, r.rollback.goal) {
		r.rollback = nil
		r.publish()
		r.notifyCairn()
	}
}

func hasReached(at, goal *kvpb.Position) bool {
	return at.Epoch > goal.Epoch || at.Epoch == goal.Epoch && at.Offset >= goal.Offset
}
