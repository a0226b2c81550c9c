package provision

import (
	"cmp"
	"context"
	"fmt"
	"math"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// NewGroup returns the settings of a new group, and the mistakes in its declaration, of which some may be nil. It
// leaves the mode open if the cluster has to choose it.
func NewGroup(want *declaration.Group) (g *metapb.ShardGroup, problems []error) {
	g = &metapb.ShardGroup{
		Shards:   want.Shards,
		Upstream: want.Follow,
		Election: metapb.ShardElection_SHARD_ELECTION_CAIRN,
	}
	if want.Replication != "" {
		if mode, err := desc.ParseMode(want.Replication); err != nil {
			problems = append(problems, fmt.Errorf("--replication: %w", err))
		} else {
			desc.SetGroupMode(g, mode)
		}
	}
	switch want.Partition {
	case "", "modulo":
	case "key":
		g.Partition = metapb.ShardPartition_SHARD_PARTITION_KEY
	case "hash":
		g.Partition = metapb.ShardPartition_SHARD_PARTITION_HASH
	default:
		problems = append(problems,
			fmt.Errorf("--partition: unknown value %q (valid: modulo, key, hash)", want.Partition))
	}
	implied := desc.ImpliedStorage(want.Storage)
	desc.SetDefaultMode(g, implied)
	problems = append(problems, desc.CheckStorage(implied, g, 0 /* witnesses */))
	if want.Storage != "" || desc.PartitionedGroup(g) {
		g.Shards = max(g.Shards, 1)
	}
	return g, problems
}

// FirstPlacement returns the policy of a new group, from assignments of the form KEY=VALUE. Some of the
// problems may be nil.
func FirstPlacement(mode desc.Mode, assignments []string) (_ *metapb.PlacementPolicy, problems []error) {
	p := &metapb.PlacementPolicy{}
	for _, a := range assignments {
		record := &metapb.PolicyRecord{Placement: p}
		err := policy.Set(record, a)
		if record.Cluster != nil {
			err = fmt.Errorf("%s applies to the whole cluster: set it with cairn policy set", a)
		}
		problems = append(problems, err)
	}
	switch {
	case p.Replicas > 0:
	case p.Witnesses > 0:
		p.Replicas = p.Witnesses + 1
	case mode != desc.ModeDataless: // the cluster chooses the number for a group without data
		p.Replicas = 3
	}
	return p, problems
}

// fetchGroups returns the shard groups whose creation has ended, by name.
func fetchGroups(ctx context.Context, cl clusterpb.ClusterClient) (map[string]*metapb.ShardGroup, error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	groups := map[string]*metapb.ShardGroup{}
	for _, k := range resp.GetKeyspaces() {
		if k.ShardGroup != nil && k.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
			groups[k.Name] = k.ShardGroup
		}
	}
	return groups, err
}

// describeGroup returns the keys of a group's declaration that were fixed when it was created. The cluster does not
// record the storage, so that key is empty unless the mode or a copy reveals it.
func describeGroup(
	ctx context.Context, cl clusterpb.ClusterClient, name string, record *metapb.ShardGroup,
) (declaration.Group, error) {
	g := declaration.Group{Name: name, Shards: record.Shards}
	switch mode := desc.GroupMode(record); mode {
	case desc.ModeMajority: // the default, which also lets the group have witnesses
	case desc.ModeDataless:
		g.Storage = "none"
	default:
		g.Replication = mode.String()
	}
	switch record.Partition {
	case metapb.ShardPartition_SHARD_PARTITION_KEY:
		g.Partition = "key"
	case metapb.ShardPartition_SHARD_PARTITION_HASH:
		g.Partition = "hash"
	}
	resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name, Limit: 2})
	for _, st := range resp.GetShards() {
		for _, c := range st.Copies {
			g.Storage = cmp.Or(g.Storage, c.Database)
		}
		if st.Descriptor_.GetShard().GetUpstream() != "" {
			g.Follow = record.Upstream
		}
	}
	return g, err
}

// stableDocument returns the text of the document that all nodes have, or "".
func stableDocument(ctx context.Context, cl clusterpb.ClusterClient, name string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp, err := cl.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: name})
	if err == nil && resp.Document.Stable != resp.Document.Latest && resp.Document.Stable != 0 {
		resp, err = cl.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: name, Version: resp.Document.Stable})
	}
	if status.Code(err) == codes.NotFound || err == nil && resp.Document.Stable == 0 {
		return "", nil
	}
	return resp.GetVersion().GetText(), err
}

// listShards returns all shards of a group, in the order of their IDs.
func listShards(ctx context.Context, cl clusterpb.ClusterClient, group string) (all []*clusterpb.ShardStatus, _ error) {
	for req := (&clusterpb.ListShardsRequest{Group: group, Limit: math.MaxUint32}); ; {
		resp, err := cl.ListShards(ctx, req)
		all = append(all, resp.GetShards()...)
		if resp.GetNext() == 0 {
			return all, err
		}
		req.First = resp.Next
	}
}

func listShardIDs(ctx context.Context, cl clusterpb.ClusterClient, group string) (ids []uint32, _ error) {
	shards, err := listShards(ctx, cl, group)
	for _, st := range shards {
		ids = append(ids, st.Shard)
	}
	return ids, err
}
