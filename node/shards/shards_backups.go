package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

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
	timeout := base.RequestTimeout
	if req.DryRun {
		timeout = listingTimeout(ctx)
	}
	leader := nodepb.NewShardsClient(s.host.router.ConnWithTimeout(base.NodeID(st.Copies[i].NodeId), timeout))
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

// FindBackups returns the backups of a shard, oldest first. It asks the leader first. It also asks the next copy
// whenever one has failed, or has not answered within base.RequestTimeout, and returns the first listing that arrives.
// So a repository may be slow, and one mount that hangs does not hide the backups.
func (s *Shards) FindBackups(ctx context.Context, st *clusterpb.ShardStatus) ([]*metapb.ShardBackup, error) {
	nodes := nodesWithRepository(st)
	if len(nodes) == 0 {
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  "no reachable copy has a repository for backups",
			Instead: configureRepository,
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	listings := make(chan backupListing, len(nodes))
	var failures []error
	for unasked := nodes; len(failures) < len(nodes); {
		var askNext <-chan time.Time
		if len(unasked) > 0 {
			node := unasked[0]
			unasked = unasked[1:]
			go func() { listings <- s.listBackupsOn(ctx, node, st.Descriptor_.RangeId) }()
			askNext = time.After(base.RequestTimeout)
		}
		select {
		case <-askNext:
		case l := <-listings:
			if l.err == nil {
				return l.backups, nil
			}
			failures = append(failures, l.err)
		}
	}
	return nil, &base.Refused{
		For:     base.RefusedState,
		Reason:  failures[0].Error(),
		Instead: "check the repository from that node",
	}
}

// nodesWithRepository returns the nodes whose copies of a shard report a repository, beginning with the leader.
func nodesWithRepository(st *clusterpb.ShardStatus) (nodes []base.NodeID) {
	copies := st.Copies
	if i := slices.IndexFunc(copies, (*clusterpb.CopyStatus).GetServes); i >= 0 {
		copies = slices.Concat(copies[i:], copies[:i])
	}
	for _, c := range copies {
		if c.Archive.GetRepository() != "" {
			nodes = append(nodes, base.NodeID(c.NodeId))
		}
	}
	return nodes
}

// backupListing is the answer of one node to FindBackups.
type backupListing struct {
	backups []*metapb.ShardBackup
	err     error
}

func (s *Shards) listBackupsOn(ctx context.Context, node base.NodeID, rangeID uint64) backupListing {
	client := nodepb.NewShardsClient(s.host.router.ConnWithTimeout(node, listingTimeout(ctx)))
	resp, err := client.ListBackups(ctx, &nodepb.ListBackupsRequest{RangeId: rangeID})
	if _, isSilent := errors.AsType[*base.NotLeader](err); isSilent {
		err = errors.New("no answer")
	}
	if err != nil {
		return backupListing{err: fmt.Errorf("%s cannot read the repository: %s", node, reasonOf(err))}
	}
	backup.Sort(resp.Backups)
	return backupListing{backups: resp.Backups}
}

// listingTimeout returns the limit of a call that reads a repository for a client. It ends before the client's
// deadline, so that the client learns which node has not answered.
func listingTimeout(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return min(listBackupsTimeout, time.Until(deadline)*9/10)
	}
	return listBackupsTimeout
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
