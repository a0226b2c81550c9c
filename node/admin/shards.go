package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ListShards asks all nodes about their copies, because the range index may still name a leader that has died. It needs
// no quorum.
func (s *Cluster) ListShards(
	ctx context.Context, req *clusterpb.ListShardsRequest,
) (*clusterpb.ListShardsResponse, error) {
	rec, err := s.shardGroup(ctx, req.Group)
	if err != nil {
		return nil, err
	}
	total := rec.ShardGroup.Shards
	if desc.PartitionedGroup(rec.ShardGroup) {
		return s.listPartitioned(ctx, rec, req)
	}
	if req.First >= total {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("no shard %s/%d", rec.Name, req.First),
			Instead: fmt.Sprintf("the last one is %s/%d", rec.Name, total-1),
		}
	}
	req.Limit = min(req.Limit, total-req.First, maxListedShards)
	assert.Debug(req.First+req.Limit <= total, "a page of shards reaches beyond the group")
	answers := s.node.Parts().Inspector.AskAll(ctx, &clusterpb.NodeStatusRequest{Shards: req})
	resp := &clusterpb.ListShardsResponse{Group: s.node.Parts().Inspector.GroupStatus(ctx, rec, answers)}
	if req.Limit > 1 && req.First+req.Limit < total {
		resp.Next = req.First + req.Limit
	}
	for i := range req.Limit {
		resp.Shards = append(resp.Shards, &clusterpb.ShardStatus{Shard: req.First + i})
	}
	add := func(d *metapb.RangeDescriptor, copies ...*clusterpb.CopyStatus) {
		if i := desc.ShardNumber(d) - req.First; i < req.Limit && d.GetKeyspaceId() == rec.KeyspaceId {
			st := resp.Shards[i]
			st.Copies = append(st.Copies, copies...)
			if d.Generation > st.Descriptor_.GetGeneration() {
				st.Descriptor_ = d
			}
		}
	}
	for _, a := range answers {
		for _, st := range a.Status.GetShards() {
			add(st.Descriptor_, st.Copies...)
		}
	}
	if slices.ContainsFunc(resp.Shards, func(st *clusterpb.ShardStatus) bool { return st.Descriptor_ == nil }) {
		for _, d := range s.indexedShards(ctx, rec, req) {
			add(d)
		}
	}
	return resp, ctx.Err()
}

// listPartitioned is ListShards for a partitioned group. Both the nodes and the index may still list shards that have
// ended. A single shard that serves cannot have ended, so it needs no scan of the index.
func (s *Cluster) listPartitioned(
	ctx context.Context, rec *metapb.KeyspaceRecord, req *clusterpb.ListShardsRequest,
) (*clusterpb.ListShardsResponse, error) {
	req.Limit = min(req.Limit, maxListedShards)
	answers := s.node.Parts().Inspector.AskAll(ctx, &clusterpb.NodeStatusRequest{Shards: req})
	resp := &clusterpb.ListShardsResponse{Group: s.node.Parts().Inspector.GroupStatus(ctx, rec, answers)}
	var known []*metapb.RangeDescriptor
	copies := map[uint32][]*clusterpb.CopyStatus{}
	for _, a := range answers {
		for _, st := range a.Status.GetShards() {
			if st.Descriptor_.GetKeyspaceId() == rec.KeyspaceId {
				known, copies[st.Shard] = append(known, st.Descriptor_), append(copies[st.Shard], st.Copies...)
			}
		}
	}
	var indexErr error
	if req.Limit > 1 || req.Limit == 1 && !slices.ContainsFunc(copies[req.First], (*clusterpb.CopyStatus).GetServes) {
		ctx, cancel := context.WithTimeout(ctx, s.node.StatusTimeout)
		defer cancel()
		index := sysrecords.Serializable(s.node.Parts().Router)
		indexed, err := sysrecords.IndexedShards(ctx, index, base.KeyspaceID(rec.KeyspaceId))
		known, indexErr = append(known, indexed...), err
	}
	for _, d := range desc.LiveShards(known) {
		switch id := d.Shard.Id; {
		case id < req.First || req.Limit == 1 && id != req.First:
		case len(resp.Shards) < int(req.Limit):
			resp.Shards = append(resp.Shards, &clusterpb.ShardStatus{Shard: id, Descriptor_: d, Copies: copies[id]})
		case resp.Next == 0:
			resp.Next = id
		}
	}
	assert.Debug(len(resp.Shards) <= int(req.Limit), "a page has more shards than its limit")
	switch n := len(resp.Shards); {
	case req.Limit == 1 && n == 0 && indexErr != nil:
		return nil, status.Errorf(codes.Unavailable, "no node reports a copy of %s/%d", rec.Name, req.First)
	case req.Limit == 1 && n == 0:
		return nil, sysrecords.NoShard(rec.Name, req.First, known...)
	case req.Limit > 1 && n == int(req.Limit) && indexErr != nil: // the nodes may have more
		resp.Next = resp.Shards[n-1].Shard + 1
	}
	return resp, ctx.Err()
}

// promoteShard ends the replication from a foreign primary. It is idempotent.
func (s *Cluster) promoteShard(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*clusterpb.ChangeShardResponse, error) {
	resp, err := s.checkPromotion(ctx, req)
	for deadline := time.Now().Add(promotionGrace); resp != nil && err != nil && time.Now().Before(deadline); {
		select {
		case <-time.After(promotionPoll):
		case <-ctx.Done():
			return nil, err
		}
		resp, err = s.checkPromotion(ctx, req)
	}
	if err == nil && resp.Promoted != nil && !req.DryRun {
		resp.Descriptor_, err = s.node.Parts().Keyspaces.PromoteShard(ctx, resp.Descriptor_, resp.Promoted)
	}
	return resp, err
}

// checkPromotion asks the copies of a shard. If their state prevents the promotion, it returns a response and an error.
func (s *Cluster) checkPromotion(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*clusterpb.ChangeShardResponse, error) {
	listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return nil, err
	}
	resp := &clusterpb.ChangeShardResponse{Descriptor_: listed.Shards[0].Descriptor_}
	switch {
	case listed.Group.Record.ShardGroup.Upstream == "":
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  req.Group + " does not follow a foreign primary",
			Instead: "change the leader with cairn shard transfer, or take over from a lost site with cairn recover",
		}
	case resp.Descriptor_ == nil:
		return nil, status.Errorf(codes.Unavailable, "no node reports a copy of %s/%d", req.Group, req.Shard)
	case leadership.FollowsUpstream(resp.Descriptor_):
		resp.Promoted, err = leadership.CheckPromotion(listed.Shards[0], req.GetAcceptLoss())
	}
	return resp, err
}

// Own tells a service which shards it owns. It also works while the node stops, which waits for their release.
func (s *Cluster) Own(ctx context.Context, req *clusterpb.OwnRequest) (*clusterpb.OwnResponse, error) {
	return s.node.Parts().Shards.Own(ctx, req)
}

// shardGroup returns the record of one shard group, like inspect.Inspector.ShardGroups.
func (s *Cluster) shardGroup(ctx context.Context, name string) (*metapb.KeyspaceRecord, error) {
	records, err := s.node.Parts().Inspector.ShardGroups(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(records, func(r *metapb.KeyspaceRecord) bool { return r.Name == name })
	if i < 0 {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  "no shard group " + name,
			Instead: "list the groups with cairn shard-group ls",
		}
	}
	return records[i], nil
}

// indexedShards returns the requested descriptors from the index, or none if it is not available.
func (s *Cluster) indexedShards(
	ctx context.Context, rec *metapb.KeyspaceRecord, req *clusterpb.ListShardsRequest,
) (out []*metapb.RangeDescriptor) {
	ctx, cancel := context.WithTimeout(ctx, s.node.StatusTimeout)
	defer cancel()
	start, end := route.IndexSpan(base.KeyspaceID(rec.KeyspaceId), desc.ShardKey(req.First))
	resp, _ := s.node.Parts().Router.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{
		Key:          start,
		RangeEnd:     end,
		Limit:        int64(req.Limit),
		Serializable: true,
	})
	for _, kv := range resp.GetKvs() {
		if d, err := desc.Decode(kv.Value); err == nil {
			out = append(out, d)
		}
	}
	return out
}

// checkUnused returns an error if name is a shard group that has recently served clients.
func (s *Cluster) checkUnused(ctx context.Context, name string) error {
	groups, err := s.node.Parts().Inspector.GroupStatuses(ctx)
	if err != nil {
		return err
	}
	rate := 0.0
	for _, g := range groups {
		for _, a := range g.Agents {
			if a.Group == name && g.Record.State != metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
				rate += a.Rate
			}
		}
	}
	if rate < inUseRate {
		return nil
	}
	return &base.Refused{
		For:    base.RefusedState,
		Reason: fmt.Sprintf("shard group %s is in use, at %.1f requests per second", name, rate),
		Instead: "stop its clients and wait a minute, or add --force. " +
			"PostgreSQL always needs --force, because it counts the queries of its agent",
	}
}
