package shards

import (
	"github.com/cairndb/cairn/api/eventpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/leadership"
)

// record records an event about a copy. It also logs the problems among them.
func (s *Shards) record(n name, e *eventpb.Event) {
	if e.Kind != eventpb.Kind_KIND_LEADER_CHANGED && e.Kind != eventpb.Kind_KIND_COPY_DELETED {
		s.cfg.Logger.Warn("problem with a shard", "shard", n, "event", e.Kind, "reason", e.Message)
	}
	e.Group, e.Shard = n.groupName, new(uint32(n.shard))
	s.cfg.Events.Record(e)
}

// recordLeader records a new epoch, and the writes that it may have lost. before is the descriptor with the previous one.
func (s *Shards) recordLeader(c *localCopy, before *metapb.RangeDescriptor, l *metapb.ShardLeader) {
	previous, cause := before.ShardLeader, "failover"
	switch {
	case leadership.DatabaseElects(before):
		cause = "elected by the database: " + l.Endpoint
	case previous == nil:
		cause = "first leader"
	case previous.Closed:
		cause = "planned hand-over"
	}
	s.record(c.name, &eventpb.Event{Kind: eventpb.Kind_KIND_LEADER_CHANGED, Epoch: l.Epoch, PeerNodeId: previous.GetNodeId(), Message: cause})
	if loss := leadership.PossibleLoss(before, l); loss != "" {
		s.record(c.name, &eventpb.Event{Kind: eventpb.Kind_KIND_POSSIBLE_LOSS, Epoch: l.Epoch, PeerNodeId: previous.GetNodeId(), Message: loss})
	}
}
