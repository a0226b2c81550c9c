// Package declare passes the requests of "cairn apply" and "cairn export" to the storage of a shard group, on whichever
// nodes it runs (docs/design/deployment.md). It keeps no state: the command is the only place that knows a
// declaration as a whole. lock.go makes concurrent applies wait for each other.
package declare

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// Cluster reads and writes `sys`, and calls other nodes. router.Router implements it.
type Cluster interface {
	sysrecords.KV
	Conn(base.NodeID) grpc.ClientConnInterface
}

// Config configures a Service. All fields are required.
type Config struct {
	Cluster Cluster
	// LongConn is like Cluster.Conn, but does not limit the time of a call.
	LongConn   func(base.NodeID) grpc.ClientConnInterface
	ListShards func(context.Context, *clusterpb.ListShardsRequest) (*clusterpb.ListShardsResponse, error)
	// Storage returns nil if the local storage of a group is no shard.Declarer, and an error if it cannot be asked now.
	Storage   func(group string) (shard.Declarer, error)
	Document  func(group string) string // returns the name of the document with a group's settings
	OwnRecord func() *metapb.NodeRecord
	// Secret returns the value of a reference in a group's declaration, and Secrets all values that the cluster stores.
	Secret  func(group, name string) (string, error)
	Secrets func(group string) map[string]string
	// Sync brings the secrets of a group, and the certificate of its storage, up to date.
	Sync func(ctx context.Context, group string) error
	// ApplySecrets returns when the settings of a group have those secrets.
	ApplySecrets func(ctx context.Context, group string) error
	UnixMicros   func() int64
}

// Service implements clusterpb.DeclarationsServer and its peer service. It is safe for concurrent use.
type Service struct {
	clusterpb.UnimplementedDeclarationsServer
	clusterpb.UnimplementedDeclarationsPeerServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// ReviewDeclaration implements clusterpb.DeclarationsServer.
func (s *Service) ReviewDeclaration(
	ctx context.Context, req *clusterpb.ReviewDeclarationRequest,
) (*clusterpb.ReviewDeclarationResponse, error) {
	nodes, err := sysrecords.Nodes(ctx, s.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	var mu sync.Mutex
	all := &clusterpb.ReviewDeclarationResponse{Reviews: map[uint64]*metapb.Review{}, Unchecked: map[uint64]string{}}
	var calls errgroup.Group
	calls.SetLimit(reviewFanout)
	for _, n := range nodes {
		hasAgent := slices.ContainsFunc(n.Agents, func(a *metapb.StorageAgent) bool { return a.Group == req.Group })
		if !hasAgent || liveness.IsFinal(n.State) {
			continue
		}
		calls.Go(func() error {
			peer := clusterpb.NewDeclarationsPeerClient(s.cfg.Cluster.Conn(base.NodeID(n.NodeId)))
			resp, err := peer.ReviewLocally(ctx, &clusterpb.ReviewLocallyRequest{Request: req})
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				all.Unchecked[n.NodeId] = failureOf(err)
			} else {
				all.Reviews[n.NodeId] = resp.Review
			}
			return nil
		})
	}
	return all, calls.Wait()
}

// DeclareObjects implements clusterpb.DeclarationsServer. If the leader changes, the error has the code Unavailable.
func (s *Service) DeclareObjects(
	ctx context.Context, req *clusterpb.DeclareObjectsRequest,
) (*clusterpb.DeclareObjectsResponse, error) {
	leader, epoch, err := s.leaderOf(ctx, req)
	if err != nil {
		return nil, err
	}
	peer := clusterpb.NewDeclarationsPeerClient(s.cfg.LongConn(leader))
	resp, err := peer.DeclareLocally(ctx, &clusterpb.DeclareLocallyRequest{Request: req})
	if err == nil {
		return cmp.Or(resp.Response, &clusterpb.DeclareObjectsResponse{}), nil
	}
	reason := fmt.Sprintf("%s/%d on %s: %s", req.Group, req.Shard, leader, failureOf(err))
	if _, now, err := s.leaderOf(ctx, req); err != nil || now != epoch {
		return nil, status.Error(codes.Unavailable, reason)
	}
	return nil, &base.Refused{For: base.RefusedState, Reason: reason}
}

func (s *Service) leaderOf(
	ctx context.Context, req *clusterpb.DeclareObjectsRequest,
) (_ base.NodeID, epoch uint64, _ error) {
	listed, err := s.cfg.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return 0, 0, err
	}
	for _, st := range listed.Shards {
		if i := slices.IndexFunc(st.Copies, (*clusterpb.CopyStatus).GetServes); i >= 0 {
			return base.NodeID(st.Copies[i].NodeId), st.Descriptor_.GetShardLeader().GetEpoch(), nil
		}
	}
	return 0, 0, status.Errorf(codes.Unavailable,
		"%s/%d has no leader that answers: see cairn shard show %[1]s/%[2]d", req.Group, req.Shard)
}

// failureOf explains the error of a call to another node.
func failureOf(err error) string {
	if _, silent := errors.AsType[*base.NotLeader](err); silent {
		return "the node does not answer"
	}
	return status.Convert(err).Message()
}
