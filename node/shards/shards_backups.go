package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// This file has both sides of the operators' requests about backups, which any node passes to a node with a copy.

const configureRepository = "configure the repository in the database's agent on every node"

// RequestBackup passes a request for a backup to the leader of a shard, whose status the caller has just collected.
func (s *Shards) RequestBackup(
	ctx context.Context, st *clusterpb.ShardStatus, req *clusterpb.BackUpShardRequest,
) (*clusterpb.BackUpShardResponse, error) {
	name := fmt.Sprintf("%s/%d", req.Group, req.Shard)
	refuse := func(reason, instead string) error {
		return &base.Refused{For: base.RefusedState, Reason: name + " " + reason, Instead: instead}
	}
	i := slices.IndexFunc(st.Copies, (*clusterpb.CopyStatus).GetServes)
	switch {
	case leadership.FollowsUpstream(st.Descriptor_):
		return nil, refuse("follows a foreign primary", "back up that primary, or run cairn shard promote first")
	case isReplacing(st.Descriptor_):
		return nil, refuse("is being restored or upgraded", "wait for that operation: see cairn op ls")
	case i < 0 || st.Copies[i].Position == nil:
		return nil, status.Errorf(codes.Unavailable, "%s has no leader that answers: see cairn shard show %[1]s", name)
	case st.Copies[i].Archive.GetRepository() == "":
		return nil, refuse(fmt.Sprint("has no repository for backups on ", base.NodeID(st.Copies[i].NodeId)),
			configureRepository)
	}
	leader := nodepb.NewShardsClient(s.host.router.Conn(base.NodeID(st.Copies[i].NodeId)))
	resp, err := leader.BackUp(ctx, &nodepb.BackUpRequest{RangeId: st.Descriptor_.RangeId, Request: req})
	return resp.GetResponse(), err
}

// BackUp implements nodepb.ShardsServer.
func (s *Shards) BackUp(ctx context.Context, req *nodepb.BackUpRequest) (*nodepb.BackUpResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, status.Error(codes.Unavailable, reasonOf(errNoStorage))
	}
	return c.backups.request(ctx, req.Request)
}

// FindBackups returns the backups of a shard, oldest first. It asks the leader, or else the other copies in turn.
func (s *Shards) FindBackups(ctx context.Context, st *clusterpb.ShardStatus) ([]*metapb.ShardBackup, error) {
	copies := st.Copies
	if i := slices.IndexFunc(copies, (*clusterpb.CopyStatus).GetServes); i >= 0 {
		copies = slices.Concat(copies[i:], copies[:i])
	}
	var failure string
	for _, c := range copies {
		if c.Archive.GetRepository() == "" {
			continue
		}
		node := base.NodeID(c.NodeId)
		req := &nodepb.ListBackupsRequest{RangeId: st.Descriptor_.RangeId}
		resp, err := nodepb.NewShardsClient(s.host.router.Conn(node)).ListBackups(ctx, req)
		if err == nil {
			backup.Sort(resp.Backups)
			return resp.Backups, nil
		}
		if _, timedOut := errors.AsType[*base.NotLeader](err); timedOut {
			err = noAnswer(base.RequestTimeout)
		}
		failure = cmp.Or(failure, fmt.Sprintf("%s cannot read the repository: %s", node, reasonOf(err)))
	}
	if failure != "" {
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  failure,
			Instead: "check the repository from that node",
		}
	}
	return nil, &base.Refused{
		For:     base.RefusedState,
		Reason:  "no reachable copy has a repository for backups",
		Instead: configureRepository,
	}
}

// ListBackups implements nodepb.ShardsServer.
func (s *Shards) ListBackups(ctx context.Context, req *nodepb.ListBackupsRequest) (*nodepb.ListBackupsResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, errNoStorage
	}
	backups, err := c.backups.list(ctx)
	return &nodepb.ListBackupsResponse{Backups: backups}, err
}
