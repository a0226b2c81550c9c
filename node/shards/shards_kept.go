package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// This file has both sides of the operators' requests about data that is set aside, which any node passes to the node
// with the data.

// RequestRebuild makes a node set its copy of a shard aside. The caller has just collected the shard's status.
func (s *Shards) RequestRebuild(ctx context.Context, st *clusterpb.ShardStatus, node base.NodeID, dryRun bool) error {
	d := st.Descriptor_
	if d == nil {
		return status.Error(codes.Unavailable, "no node reports a copy of the shard")
	}
	if err := leadership.CheckRebuild(st, node); err != nil {
		return err
	}
	req := &nodepb.RebuildRequest{
		Id: rand.Uint64(), RangeId: d.RangeId, Shard: st.Shard, Epoch: d.ShardLeader.GetEpoch(), DryRun: dryRun,
		Reason: "an operator has asked to rebuild it",
	}
	for {
		resp, err := nodepb.NewShardsClient(s.host.router.Conn(node)).Rebuild(ctx, req)
		if err != nil {
			return refusalOf(node, err)
		}
		if resp.Done {
			return nil
		}
	}
}

// Rebuild implements nodepb.ShardsServer.
func (s *Shards) Rebuild(ctx context.Context, req *nodepb.RebuildRequest) (*nodepb.RebuildResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil || c.group == nil || c.shard != shard.ID(req.Shard) {
		return nil, fmt.Errorf("shard %d has no copy on this node", req.Shard)
	}
	done, err := c.rebuilder.request(ctx, req)
	return &nodepb.RebuildResponse{Done: done}, err
}

// FindKept asks nodes what they have set aside of a group, or of all groups if the name is empty.
func (s *Shards) FindKept(ctx context.Context, group string, nodes ...base.NodeID) *clusterpb.ListKeptResponse {
	var mu sync.Mutex
	all := &clusterpb.ListKeptResponse{Unlisted: map[uint64]string{}}
	var calls errgroup.Group
	calls.SetLimit(concurrentHolders)
	for _, node := range nodes {
		calls.Go(func() error {
			client := nodepb.NewShardsClient(s.host.router.Conn(node))
			resp, err := client.ListKept(ctx, &nodepb.ListKeptRequest{Group: group})
			mu.Lock()
			defer mu.Unlock()
			all.Kept = append(all.Kept, resp.GetKept()...)
			if err != nil {
				all.Unlisted[uint64(node)] = failureOf(err)
			} else if resp.Unlisted != "" {
				all.Unlisted[uint64(node)] = resp.Unlisted
			}
			return nil
		})
	}
	_ = calls.Wait() // no call returns an error
	slices.SortFunc(all.Kept, func(a, b *clusterpb.Kept) int {
		return cmp.Or(cmp.Compare(a.NodeId, b.NodeId),
			cmp.Compare(a.Data.GetSinceUnixMicros(), b.Data.GetSinceUnixMicros()),
			cmp.Compare(a.Data.GetName(), b.Data.GetName()))
	})
	return all
}

// ListKept implements nodepb.ShardsServer.
func (s *Shards) ListKept(ctx context.Context, req *nodepb.ListKeptRequest) (*nodepb.ListKeptResponse, error) {
	resp := &nodepb.ListKeptResponse{}
	var failures []string
	for _, g := range s.host.groups {
		if req.Group != "" && g.Name != req.Group || g.IsDataless() {
			continue
		}
		keeper, err := g.keeper()
		var all []shard.Kept
		if err == nil {
			all, err = keeper.ListKept(ctx)
		}
		if err != nil {
			failures = append(failures, g.Name+": "+reasonOf(err))
		}
		for _, k := range all {
			k.Note = nil // only this node can use it
			data := agentwire.EncodeKept(k)
			resp.Kept = append(resp.Kept, &clusterpb.Kept{NodeId: uint64(s.host.node), Group: g.Name, Data: data})
		}
	}
	resp.Unlisted = strings.Join(failures, "; ")
	return resp, nil
}

// RequestDeletion makes a node delete data that it has set aside, and describes that data.
func (s *Shards) RequestDeletion(ctx context.Context, req *clusterpb.DeleteKeptRequest) (*clusterpb.Kept, error) {
	node := base.NodeID(req.NodeId)
	listed := s.FindKept(ctx, req.Group, node)
	i := slices.IndexFunc(listed.Kept, func(k *clusterpb.Kept) bool {
		return k.Group == req.Group && k.Data.GetName() == req.Name
	})
	switch reason := listed.Unlisted[req.NodeId]; {
	case i < 0 && reason != "":
		return nil, refusalOf(node, errors.New(reason))
	case i < 0:
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("%s keeps no %s/%s", node, req.Group, req.Name),
			Instead: "list the data with cairn shard kept ls",
		}
	case req.DryRun:
		return listed.Kept[i], nil
	}
	client := nodepb.NewShardsClient(s.host.router.Conn(node))
	_, err := client.DeleteKept(ctx, &nodepb.DeleteKeptRequest{Kept: listed.Kept[i]})
	if _, timedOut := errors.AsType[*base.NotLeader](err); timedOut {
		return nil, status.Errorf(codes.DeadlineExceeded,
			"%s may still be deleting the data: see cairn shard kept ls", node)
	} else if err != nil {
		return nil, refusalOf(node, err)
	}
	return listed.Kept[i], nil
}

// DeleteKept implements nodepb.ShardsServer. The deletion continues if the caller stops waiting. It has no time limit,
// because it delays nothing else, and Cairn does not repeat it.
func (s *Shards) DeleteKept(_ context.Context, req *nodepb.DeleteKeptRequest) (*nodepb.DeleteKeptResponse, error) {
	i := slices.IndexFunc(s.host.groups, func(g *localGroup) bool { return g.Name == req.Kept.GetGroup() })
	if i < 0 {
		return nil, errNoStorage
	}
	keeper, err := s.host.groups[i].keeper()
	if err != nil {
		return nil, err
	}
	data := req.Kept.Data
	if err := keeper.DeleteKept(s.host.ctx, data.GetName()); err != nil {
		return nil, errors.New(reasonOf(err))
	}
	s.host.recordEvent(shardName{req.Kept.Group, shard.ID(data.GetShard())}, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_DELETED,
		Message: "an operator has deleted " + data.GetLocation(),
	})
	return &nodepb.DeleteKeptResponse{}, nil
}

// refusalOf returns the error for an operator whose request another node has not carried out.
func refusalOf(node base.NodeID, err error) error {
	return &base.Refused{
		For:     base.RefusedState,
		Reason:  fmt.Sprintf("%s: %s", node, failureOf(err)),
		Instead: "check that node, and repeat the command",
	}
}

// failureOf explains the error of a call to another node.
func failureOf(err error) string {
	if _, timedOut := errors.AsType[*base.NotLeader](err); timedOut {
		return "the node does not answer"
	}
	return reasonOf(err)
}
