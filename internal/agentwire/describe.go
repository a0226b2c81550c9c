package agentwire

import (
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeDescription encodes what a storage declares about itself.
func EncodeDescription(d shard.Description) *agentpb.Description {
	return &agentpb.Description{
		Name:          d.Name,
		Acks:          ConvertAll(d.Acks, func(a shard.Acks) metapb.ShardAcks { return metapb.ShardAcks(a) }),
		SingleLearner: d.SingleLearner,
		FailoverAfter: uint64(d.FailoverAfter),
		Title:         d.Title,
		Terms:         EncodeTerms(d.Terms),
	}
}

// DecodeDescription reverses EncodeDescription.
func DecodeDescription(d *agentpb.Description) shard.Description {
	return shard.Description{
		Name:          d.GetName(),
		Acks:          ConvertAll(d.GetAcks(), func(a metapb.ShardAcks) shard.Acks { return shard.Acks(a) }),
		SingleLearner: d.GetSingleLearner(),
		FailoverAfter: time.Duration(d.GetFailoverAfter()),
		Title:         d.GetTitle(),
		Terms:         decodeTerms(d.GetTerms()),
	}
}

// EncodeTerms encodes the words of a database. It returns nil if they do not name the leader.
func EncodeTerms(t shard.Terms) *metapb.StorageTerms {
	if t.Leader == "" {
		return nil
	}
	return &metapb.StorageTerms{
		Leader:    t.Leader,
		Follower:  t.Follower,
		Epoch:     t.Epoch,
		Offset:    t.Offset,
		HexOffset: t.HexOffset,
	}
}

func decodeTerms(t *metapb.StorageTerms) shard.Terms {
	return shard.Terms{
		Leader:    t.GetLeader(),
		Follower:  t.GetFollower(),
		Epoch:     t.GetEpoch(),
		Offset:    t.GetOffset(),
		HexOffset: t.GetHexOffset(),
	}
}

// EncodeGuarantees encodes the guarantees of a copy. It returns nil if the copy reports none.
func EncodeGuarantees(g shard.Guarantees) *metapb.ShardGuarantees {
	if g == (shard.Guarantees{}) {
		return nil
	}
	return &metapb.ShardGuarantees{Fencing: metapb.ShardFencing(g.Fencing), Volatile: g.Volatile}
}

func decodeGuarantees(g *metapb.ShardGuarantees) shard.Guarantees {
	return shard.Guarantees{Fencing: shard.Fencing(g.GetFencing()), Volatile: g.GetVolatile()}
}
