package ranges

import (
	"cmp"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// groupSettings returns the settings of a new group with their defaults, or nil if g is nil.
func groupSettings(g *metapb.ShardGroup, p *metapb.PlacementPolicy) *metapb.ShardGroup {
	if g == nil {
		return nil
	}
	defaultAcks := metapb.ShardAcks_SHARD_ACKS_MAJORITY
	if p.GetWitnesses() > 0 {
		defaultAcks = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
	}
	return &metapb.ShardGroup{
		Shards:    g.Shards,
		Acks:      cmp.Or(g.Acks, defaultAcks),
		Election:  max(g.Election, metapb.ShardElection_SHARD_ELECTION_CAIRN),
		Witnesses: p.GetWitnesses(),
		Upstream:  g.Upstream,
		Dataless:  g.Dataless,
		Partition: g.Partition,
	}
}

// checkGroup returns an error if the settings of a new shard group contradict each other.
func checkGroup(req *clusterpb.CreateKeyspaceRequest) error {
	invalid := func(format string, args ...any) error { return status.Errorf(codes.InvalidArgument, format, args...) }
	g, p := groupSettings(req.ShardGroup, req.Placement), req.Placement
	if err := policy.CheckGroup(p, g); err != nil {
		return err
	}
	if err := desc.CheckGroupMode(g); err != nil {
		return invalid("%v", err)
	}
	switch mode := desc.GroupMode(g); {
	case req.Single:
		return invalid("a shard group cannot be a single keyspace")
	case g.Shards == 0 || g.Shards > maxShards:
		return invalid("%d shards: want 1 to %d", g.Shards, maxShards)
	case metapb.ShardAcks_name[int32(g.Acks)] == "":
		return invalid("unknown value %d for acks", g.Acks)
	case metapb.ShardPartition_name[int32(g.Partition)] == "":
		return invalid("unknown value %d for partition", g.Partition)
	case desc.PartitionedGroup(g) && mode == desc.ModeSelfElecting:
		return invalid("a database that elects its own leaders cannot split its shards, because Cairn stops a leader " +
			"for that: omit --partition, and create as many shards as the database will need")
	case desc.PartitionedGroup(g) && g.Upstream != "":
		return invalid("a group that follows a foreign primary cannot split: omit --partition or --follow")
	case g.Partition == metapb.ShardPartition_SHARD_PARTITION_KEY && g.Shards > 1:
		return invalid("a group with --partition key starts with one shard, because Cairn does not know its keys: " +
			"omit --shards, and add shards with cairn shard split --key")
	case g.Upstream != "" && (mode == desc.ModeSelfElecting || mode == desc.ModeDataless):
		return invalid("a %s group cannot follow a foreign primary: omit --follow", mode)
	case g.Witnesses > 0 && mode != desc.ModeInSync:
		return invalid("a witness cannot acknowledge writes, so a group with witnesses needs --replication in-sync")
	}
	if g.Upstream != "" {
		if host, port, err := net.SplitHostPort(g.Upstream); err != nil || host == "" || port == "" {
			return invalid("invalid address %q of the primary to follow: want HOST:PORT", g.Upstream)
		}
	}
	return nil
}
