package shards

import (
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// recordEvent records an event about a copy. It also logs the event if it indicates a problem.
func (s *Shards) recordEvent(n shardName, e *clusterpb.Event) {
	switch e.Kind {
	case clusterpb.Kind_KIND_LEADER_CHANGED, clusterpb.Kind_KIND_COPY_DELETED:
	case clusterpb.Kind_KIND_SHARD_SPLIT, clusterpb.Kind_KIND_SHARD_MERGED:
		s.cfg.Logger.Info("shard split or merged", "shard", n, "change", e.Message)
	case clusterpb.Kind_KIND_BACKUP:
		s.cfg.Logger.Info("backup of a shard", "shard", n, "state", e.Message)
	case clusterpb.Kind_KIND_IN_SYNC_CHANGED:
		s.cfg.Logger.Info("in-sync set changed", "shard", n, "reason", e.Message)
	default:
		s.cfg.Logger.Warn("problem with a shard", "shard", n, "event", e.Kind, "reason", e.Message)
	}
	e.Group, e.Shard = n.groupName, new(uint32(n.shard))
	s.cfg.Events.Record(e)
}

// recordLeader records a new epoch, and the writes that it may have lost. The given descriptor still has the previous
// epoch.
func (s *Shards) recordLeader(c *localCopy, before *metapb.RangeDescriptor, l *metapb.ShardLeader) {
	c.mu.Lock()
	failover := c.failover
	c.failover = raftgroup.Failover{}
	c.mu.Unlock()
	previous, cause := before.ShardLeader, ""
	switch {
	case desc.ModeOf(before) == desc.ModeSelfElecting:
		cause = "elected by the database: " + l.Endpoint
	case previous == nil:
		cause = "first leader"
	case previous.Epoch == before.Shard.EpochFloor:
		cause = "first leader, as a successor of " + reshard.Names(c.groupName, before.Shard.Origin.GetFrom())
		previous = nil // the record names the leader of another shard
	case desc.BeginsLineage(before):
		cause = "first leader of the restored or upgraded data"
	case previous.Closed && previous.Position == nil:
		cause = "a restore or an upgrade has gone back"
	case previous.Closed:
		cause = "planned hand-over"
	case failover.Node != 0:
		cause = "failover: " + store.FailoverEvidence(failover)
	default: // the former leader's storage has failed, or this node has not seen the end of the epoch
		cause = fmt.Sprintf("failover: the copy on %s has stopped leading; the events of that node have the reason",
			base.NodeID(previous.NodeId))
	}
	s.recordEvent(c.shardName, &clusterpb.Event{
		Kind:       clusterpb.Kind_KIND_LEADER_CHANGED,
		Epoch:      l.Epoch,
		PeerNodeId: previous.GetNodeId(),
		Message:    cause,
	})
	if loss := leadership.PossibleLoss(before, l); loss != "" {
		s.recordEvent(c.shardName, &clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_POSSIBLE_LOSS,
			Epoch:      l.Epoch,
			PeerNodeId: previous.GetNodeId(),
			Message:    loss,
		})
	}
}
