// Package drills carries out "cairn drill" (docs/design/postgres-backups.md). The node that gets the request runs the
// whole drill, and stores the results in `sys`. meta/shards/drill makes the decisions.
//
//	lock ─ plan ─ begin ─ write ──────────────────── read ─ end ─ unlock ─ restore, and read again
//	                       └─ hand over ─ hand back ─┘
package drills

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// Admin has the calls of operators that a drill makes. admin.Cluster implements it.
type Admin interface {
	ListShards(context.Context, *clusterpb.ListShardsRequest) (*clusterpb.ListShardsResponse, error)
	TransferRange(context.Context, *clusterpb.TransferRangeRequest) (*clusterpb.TransferRangeResponse, error)
}

// Config configures a Service. All fields are required.
type Config struct {
	Sys   sysrecords.KV
	Admin Admin
	// Conn returns a connection to a node, which does not limit the time of a call.
	Conn func(base.NodeID) grpc.ClientConnInterface
	// Lock takes the lock of cairn apply.
	Lock func(context.Context, *clusterpb.LockDeclarationsRequest) (*clusterpb.LockDeclarationsResponse, error)
	// Storage returns nil if the local storage of a group is no shard.Driller, and an error if it cannot be asked now.
	Storage    func(group string) (shard.Driller, error)
	Secrets    func(group string) map[string]string
	Now        func() base.Instant
	UnixMicros func() int64
	Events     *events.Log
}

// Service implements clusterpb.DrillsServer and its peer service. It is safe for concurrent use.
type Service struct {
	clusterpb.UnimplementedDrillsServer
	clusterpb.UnimplementedDrillsPeerServer
	cfg Config
}

// New returns a Service.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// RunDrill implements clusterpb.DrillsServer.
func (s *Service) RunDrill(req *clusterpb.RunDrillRequest, stream clusterpb.Drills_RunDrillServer) error {
	if _, known := metapb.DrillPart_name[int32(req.Only)]; !known {
		return &base.Refused{For: base.RefusedMalformed, Reason: "unknown part of a drill"}
	}
	r := &run{
		cfg:    &s.cfg,
		req:    req,
		stream: stream,
		began:  s.cfg.Now(),
		copies: copies{cfg: &s.cfg, group: req.Group, shard: req.Shard, drill: rand.Uint64()},
	}
	perform := r.perform
	if req.DryRun {
		perform = r.makePlan
	}
	if err := perform(stream.Context()); err != nil {
		return err
	}
	return stream.Send(&clusterpb.RunDrillResponse{Results: r.results()})
}

// DrillLocally implements clusterpb.DrillsPeerServer.
func (s *Service) DrillLocally(
	ctx context.Context, req *clusterpb.DrillLocallyRequest,
) (*clusterpb.DrillLocallyResponse, error) {
	storage, err := s.cfg.Storage(req.Group)
	if err != nil {
		return nil, err
	}
	if storage == nil {
		return nil, status.Error(codes.Unimplemented, errUnsupported.Error())
	}
	answer, err := storage.Drill(ctx, agentwire.DecodeDrillCall(req.Call))
	secrets := rollout.Secrets(slices.Collect(maps.Values(s.cfg.Secrets(req.Group)))) // a tool may quote its keys
	if err != nil {
		return nil, errors.New(secrets.Hide(err.Error()))
	}
	answer.Refusal = secrets.Hide(answer.Refusal)
	answer.Failure = secrets.Hide(answer.Failure)
	return &clusterpb.DrillLocallyResponse{Answer: agentwire.EncodeDrillAnswer(answer)}, nil
}
