package shards

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/eventpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/leadership"
	"github.com/cairndb/cairn/shard"
)

// recordLeader records the events for a committed change of a shard's leader. previous is nil for the first leader.
func (s *Shards) recordLeader(group string, id shard.ID, previous, l *metapb.ShardLeader) {
	record := func(kind eventpb.Kind, message string) {
		s.cfg.Events.Record(&eventpb.Event{
			Kind: kind, Group: group, Shard: proto.Uint32(uint32(id)), Epoch: l.Epoch, PeerNodeId: previous.GetNodeId(), Message: message,
		})
	}
	switch {
	case l.Closed:
		return
	case previous == nil:
		record(eventpb.Kind_KIND_LEADER_CHANGED, "first leader")
	case previous.Closed:
		record(eventpb.Kind_KIND_LEADER_CHANGED, "planned hand-over")
	default:
		record(eventpb.Kind_KIND_LEADER_CHANGED, "failover")
	}
	if has, heard := leadership.PositionOf(l.Position), leadership.PositionOf(l.Heard); heard.Compare(has) > 0 {
		record(eventpb.Kind_KIND_POSSIBLE_LOSS,
			fmt.Sprintf("the new leader is at %d:%d, the previous one had reached at least %d:%d", has.Epoch, has.Offset, heard.Epoch, heard.Offset))
	}
}
