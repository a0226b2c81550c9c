package server

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
)

// keyspace returns the keyspace for which a call of etcd's API was admitted. Only Range and Watch may name one of
// Cairn's system keyspaces.
func (c *services) keyspace(ctx context.Context) base.KeyspaceID { return passOf(ctx).Keyspace }

// keyspaceName returns the keyspace that a request names: in its metadata, else by its listener, else `default`.
func (c *services) keyspaceName(ctx context.Context) string {
	if names := metadata.ValueFromIncomingContext(ctx, base.KeyspaceHeader); len(names) > 0 {
		return names[len(names)-1]
	}
	if port, ok := c.boundPort(ctx); ok {
		return c.KeyspaceByPort[port]
	}
	return base.KeyspaceDefault.String()
}

// boundPort returns the port on which a call arrived, and whether it is bound to a keyspace.
func (c *services) boundPort(ctx context.Context) (port int, bound bool) {
	if p, ok := peer.FromContext(ctx); ok && p.LocalAddr != nil {
		port = portOf(p.LocalAddr)
		_, bound = c.KeyspaceByPort[port]
	}
	return port, bound
}

// findKeyspace returns the id of a user keyspace. An empty name is `default`.
func (c *services) findKeyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	if name == "" || name == base.KeyspaceDefault.String() {
		return base.KeyspaceDefault, nil
	}
	return c.node().Keyspaces.Find(ctx, name)
}

// isSharded reports whether the ranges of a keyspace may split, as far as this node knows.
func (c *services) isSharded(ks base.KeyspaceID) bool {
	n := c.node()
	return ks.CanSplit() || n != nil && desc.CanSplit(n.Router.Where(ks, nil).Range)
}

// hideSecrets truncates a span of `sys` so that it ends before the records that hold secrets. It refuses a span that
// starts among those records.
func hideSecrets(ks base.KeyspaceID, key []byte, rangeEnd *[]byte) error {
	switch end := string(*rangeEnd); {
	case ks != base.KeyspaceSys:
	case string(key) >= sysrecords.SecretPrefix:
		return rpctypes.ErrGRPCPermissionDenied
	case end == "\x00" || end > sysrecords.SecretPrefix:
		*rangeEnd = []byte(sysrecords.SecretPrefix)
	}
	return nil
}

// keyspaceToWrite returns the keyspace of a write, or an error if an alarm forbids the write. addsData is set for the
// writes that a full store refuses.
func (c *services) keyspaceToWrite(ctx context.Context, addsData bool) (base.KeyspaceID, error) {
	if err := c.node().Maintenance.Admit(ctx, addsData); err != nil {
		return 0, err
	}
	return c.keyspace(ctx), nil
}

func portOf(a net.Addr) int {
	if t, ok := a.(*net.TCPAddr); ok {
		return t.Port
	}
	return 0
}

// CreateKeyspace creates a keyspace.
func (s *clusterService) CreateKeyspace(
	ctx context.Context, req *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	if req.ShardGroup != nil {
		if err := s.services.node().Operations.CheckShardGroup(ctx, req); err != nil {
			return nil, err
		}
	}
	rec, err := s.services.node().Keyspaces.Create(ctx, req)
	return &clusterpb.CreateKeyspaceResponse{Keyspace: rec}, err
}

// DropKeyspace deletes a keyspace.
func (s *clusterService) DropKeyspace(
	ctx context.Context, req *clusterpb.DropKeyspaceRequest,
) (*clusterpb.DropKeyspaceResponse, error) {
	if !req.Force {
		if err := s.services.checkUnused(ctx, req.Name); err != nil {
			return nil, err
		}
	}
	n, err := s.services.node().Keyspaces.Drop(ctx, req.Name)
	if err == nil {
		// After an error, the keyspace's users stay until the next drop.
		_ = s.services.node().Users.DeleteDroppedRealms(ctx)
	}
	return &clusterpb.DropKeyspaceResponse{Ranges: uint64(n)}, err
}

// ConvertKeyspace converts a single keyspace to a sharded one.
func (s *clusterService) ConvertKeyspace(
	ctx context.Context, req *clusterpb.ConvertKeyspaceRequest,
) (*clusterpb.ConvertKeyspaceResponse, error) {
	return &clusterpb.ConvertKeyspaceResponse{}, s.services.node().Keyspaces.Convert(ctx, req.Name, req.To)
}

// ListKeyspaces lists the keyspaces created by users.
func (s *clusterService) ListKeyspaces(
	ctx context.Context, _ *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	recs, err := s.services.node().Keyspaces.List(ctx)
	if err != nil {
		return nil, err
	}
	conversions, err := s.services.node().Keyspaces.Conversions(ctx, recs)
	return &clusterpb.ListKeyspacesResponse{Keyspaces: recs, Conversions: conversions}, err
}

// ListRanges lists the ranges in the range index.
func (s *clusterService) ListRanges(
	ctx context.Context, req *clusterpb.ListRangesRequest,
) (*clusterpb.ListRangesResponse, error) {
	ranges, err := s.services.node().Keyspaces.Ranges(ctx, req.Keyspace)
	return &clusterpb.ListRangesResponse{Ranges: ranges}, err
}

// SplitRange splits a range.
func (s *clusterService) SplitRange(
	ctx context.Context, req *clusterpb.SplitRangeRequest,
) (*clusterpb.SplitRangeResponse, error) {
	left, right, err := s.services.node().Keyspaces.Split(ctx, req.Keyspace, req.Key, req.DryRun)
	return &clusterpb.SplitRangeResponse{Left: left, Right: right}, err
}

// ChangeShard changes the settings of a shard.
func (s *clusterService) ChangeShard(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*clusterpb.ChangeShardResponse, error) {
	if req.Promote {
		return s.promoteShard(ctx, req)
	} else if req.DryRun {
		return nil, status.Error(codes.InvalidArgument, "only a promotion has a dry run")
	}
	d, err := s.services.node().Keyspaces.ChangeShard(ctx, req)
	return &clusterpb.ChangeShardResponse{Descriptor_: d}, err
}

// MergeRange merges a range with its right neighbor.
func (s *clusterService) MergeRange(
	ctx context.Context, req *clusterpb.MergeRangeRequest,
) (*clusterpb.MergeRangeResponse, error) {
	merged, err := s.services.node().Keyspaces.Merge(ctx, req.Keyspace, req.Key, req.DryRun)
	return &clusterpb.MergeRangeResponse{Merged: merged}, err
}
