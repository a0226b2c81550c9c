package routefeed

import (
	"slices"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/meta/desc"
)

// Message is an encoded clusterpb.WatchRoutesResponse. Many streams share it, so it must not be modified.
type Message []byte

// Buffers returns the message for gRPC's codec.
func (m Message) Buffers() mem.BufferSlice { return mem.BufferSlice{mem.SliceBuffer(m)} }

// Len returns the size of the message, which package authz charges to the caller's rate limit.
func (m Message) Len() int { return len(m) }

// encode returns a fragment of a response. Concatenated fragments form a response that has the fields of all of them.
func encode(fragment *clusterpb.WatchRoutesResponse) []byte {
	raw, err := proto.Marshal(fragment)
	assert.Debug(err == nil, "a string that was decoded from a message cannot be encoded")
	return raw
}

// pack appends a fragment to the last message, or starts another message if that one is full.
func pack(messages []Message, fragment []byte) []Message {
	last := len(messages) - 1
	if last < 0 || len(messages[last])+len(fragment) > messageBytes {
		return append(messages, slices.Clone(fragment))
	}
	messages[last] = append(messages[last], fragment...)
	return messages
}

// encodeRoute returns the fragment with the route of a shard.
func encodeRoute(d *metapb.RangeDescriptor) []byte {
	r := &clusterpb.ShardRoute{
		Shard:      desc.ShardNumber(d),
		Epoch:      max(d.ShardLeader.GetEpoch(), d.Shard.GetEpochFloor()),
		Generation: d.Generation,
	}
	if desc.Partitioned(d) {
		r.Start, r.End = d.Start, d.End
	}
	for _, replica := range d.Replicas {
		if replica.Kind == metapb.ReplicaKind_REPLICA_KIND_WITNESS {
			continue
		}
		r.Copies = append(r.Copies, routedCopy(d, replica))
		if replica.ReplicaId == d.ShardLeader.GetReplicaId() {
			r.LeaderNodeId, r.LeaderEndpoint = replica.NodeId, d.ShardLeader.Endpoint
		}
	}
	return encode(&clusterpb.WatchRoutesResponse{Routes: []*clusterpb.ShardRoute{r}})
}

func routedCopy(d *metapb.RangeDescriptor, replica *metapb.Replica) *clusterpb.RoutedCopy {
	c := &clusterpb.RoutedCopy{
		ReplicaId: replica.ReplicaId,
		NodeId:    replica.NodeId,
		Voter:     replica.Role != metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
		Observer:  replica.Kind == metapb.ReplicaKind_REPLICA_KIND_OBSERVER,
	}
	hasCaughtUp := c.Voter
	if d.Shard.GetAcks() == metapb.ShardAcks_SHARD_ACKS_IN_SYNC {
		c.Voter = replica.Sync != metapb.SyncState_SYNC_STATE_UNSPECIFIED
		hasCaughtUp = replica.Sync == metapb.SyncState_SYNC_STATE_IN_SYNC
	}
	c.CatchingUp = !hasCaughtUp && !c.Observer
	return c
}
