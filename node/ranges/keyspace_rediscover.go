package ranges

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Rediscover creates the shards of a restored group where the storages have their copies (see meta/recovery). It stores
// the plan in the group's record, and then continues like Create. So a repeated call completes an interrupted one.
func (m *Keyspaces) Rediscover(
	ctx context.Context, req *clusterpb.RediscoverRequest,
) (*clusterpb.RediscoverResponse, error) {
	rec, err := m.read(ctx, req.Group)
	switch {
	case err != nil:
		return nil, err
	case rec == nil:
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  "no shard group " + req.Group,
			Instead: "if it is younger than the snapshot, first run cairn shard-group create with --rediscover",
		}
	case rec.Rediscovery == nil || rec.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING:
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  req.Group + " does not wait for a rediscovery",
			Instead: "see cairn shard-group ls",
		}
	}
	plan := &clusterpb.RediscoverResponse{}
	if rec.State == metapb.KeyspaceState_KEYSPACE_STATE_RESTORED {
		rec, plan, err = m.planRediscovery(ctx, rec, req)
	}
	if err != nil || req.DryRun {
		return plan, err
	}
	_, err = m.activate(ctx, rec)
	return plan, err
}

// planRediscovery makes a plan. Unless the request is a dry run, it stores the plan, and returns the new record.
func (m *Keyspaces) planRediscovery(
	ctx context.Context, rec *storedKeyspace, req *clusterpb.RediscoverRequest,
) (*storedKeyspace, *clusterpb.RediscoverResponse, error) {
	facts, err := m.readRediscoveryFacts(ctx, rec.KeyspaceRecord)
	if err != nil {
		return nil, nil, err
	}
	facts.Request = req
	plan, lastShard := recovery.Rediscover(facts)
	switch {
	case req.DryRun:
		return rec, plan, nil
	case len(plan.Obstacles) > 0:
		return nil, nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  strings.Join(plan.Obstacles[:min(len(plan.Obstacles), listedObstacles)], "; "),
			Instead: "nothing was changed, and --dry-run shows all that was found",
		}
	}
	if err := m.placeEmptyShards(ctx, rec.KeyspaceRecord, plan); err != nil {
		return nil, nil, err
	}
	rec, err = m.storePlan(ctx, rec, plan, lastShard)
	return rec, plan, err
}

func (m *Keyspaces) readRediscoveryFacts(
	ctx context.Context, rec *metapb.KeyspaceRecord,
) (*recovery.RediscoveryFacts, error) {
	ks := base.KeyspaceID(rec.KeyspaceId)
	policies, err := sysrecords.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	counter, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.ShardCounterKey(ks))
	if err != nil {
		return nil, err
	}
	lastShard, err := sysrecords.Counter(counter, 1 /* first */)
	if err != nil {
		return nil, err
	}
	f := &recovery.RediscoveryFacts{
		Group:      rec,
		Policy:     policy.Keyspace(ks, policy.Of(policies, ks), policy.Of(policies, 0 /* the cluster */)).Placement,
		LastShard:  uint32(lastShard),
		UnixMicros: m.cfg.UnixMicros(),
	}
	if !rec.ShardGroup.Dataless {
		f.Hosts, f.Copies, f.Failures = m.findCopies(ctx, rec.Name)
	}
	return f, nil
}

// findCopies asks each member with a storage for a group which copies it holds without a claim.
func (m *Keyspaces) findCopies(
	ctx context.Context, group string,
) (hosts []*metapb.NodeRecord, copies []*clusterpb.FoundCopy, failures map[uint64]string) {
	up, down := m.cfg.Nodes(ctx)
	hosts, failures = withAgent(slices.Concat(up, down), group), map[uint64]string{}
	found := make([][]*clusterpb.FoundCopy, len(hosts))
	var mu sync.Mutex
	var calls errgroup.Group
	calls.SetLimit(concurrentListings)
	for i, n := range hosts {
		calls.Go(func() (err error) {
			found[i], err = m.cfg.ListUnclaimed(ctx, base.NodeID(n.NodeId), group)
			mu.Lock()
			defer mu.Unlock()
			if isUnanswered(err) {
				failures[n.NodeId] = "no response"
			} else if err != nil {
				failures[n.NodeId] = status.Convert(err).Message()
			}
			return nil
		})
	}
	_ = calls.Wait() // no call returns an error
	return hosts, slices.Concat(found...), failures
}

// placeEmptyShards chooses nodes for the shards that have no copy, as for a new group.
func (m *Keyspaces) placeEmptyShards(
	ctx context.Context, rec *metapb.KeyspaceRecord, plan *clusterpb.RediscoverResponse,
) error {
	empty := slices.DeleteFunc(slices.Clone(plan.Shards), func(s *clusterpb.FoundShard) bool {
		return len(s.Shard.Nodes) > 0
	})
	if len(empty) == 0 {
		return nil
	}
	policies, err := sysrecords.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return err
	}
	l, err := m.awaitLayout(ctx, &clusterpb.CreateKeyspaceRequest{
		Name:       rec.Name,
		ShardGroup: rec.ShardGroup,
		Placement:  policy.Of(policies, base.KeyspaceID(rec.KeyspaceId)).GetPlacement(),
	})
	if err != nil {
		return err
	}
	for i, s := range empty {
		for _, node := range l.sets[i%len(l.sets)][:l.copies] {
			s.Shard.Nodes = append(s.Shard.Nodes, uint64(node))
		}
	}
	return nil
}

// storePlan makes a restored group one that is being created, and returns its new record.
func (m *Keyspaces) storePlan(
	ctx context.Context, rec *storedKeyspace, plan *clusterpb.RediscoverResponse, lastShard uint32,
) (_ *storedKeyspace, err error) {
	rec.State = metapb.KeyspaceState_KEYSPACE_STATE_CREATING
	rec.Rediscovery.UnixMicros, rec.Rediscovery.Shards = m.cfg.UnixMicros(), nil
	for _, s := range plan.Shards {
		rec.Rediscovery.Shards = append(rec.Rediscovery.Shards, s.Shard)
		rec.First.Recovery = max(rec.First.Recovery, s.Shard.Recovery)
	}
	var t sysrecords.Txn
	if desc.PartitionedGroup(rec.ShardGroup) { // a modulo group keeps its IDs, which the policies of its shards name
		ranges := max(uint64(len(plan.Shards)), uint64(rec.ShardGroup.Shards))
		rec.First.RangeId, err = m.allocateIDs(ctx, sysrecords.RangeCounterKey(), ranges)
		if err != nil {
			return nil, err
		}
		t.PutCounter(sysrecords.ShardCounterKey(base.KeyspaceID(rec.KeyspaceId)), uint64(lastShard))
	}
	t.IfModRevision(sysrecords.KeyspaceKey(rec.Name), rec.revision)
	t.PutMessage(sysrecords.KeyspaceKey(rec.Name), rec.KeyspaceRecord)
	stored, err := t.Commit(ctx, m.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	current, err := m.read(ctx, rec.Name)
	if err == nil && (!stored || current == nil || current.State != rec.State) {
		err = &base.Refused{
			For:     base.RefusedState,
			Reason:  "another command has changed " + rec.Name,
			Instead: "see cairn shard-group ls",
		}
	}
	return current, err
}

// checkNoSurvivors refuses to create a shard group in a restored cluster if a storage has copies from the lost one. The
// group may be younger than the snapshot, and empty shards would then replace its data.
func (m *Keyspaces) checkNoSurvivors(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) error {
	if req.ShardGroup == nil || req.ShardGroup.Dataless || req.Rediscover {
		return nil
	}
	restored, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.RestoredKey())
	if err != nil || restored.ModRevision == 0 {
		return err
	}
	hosts, copies, failures := m.findCopies(ctx, req.Name)
	if i := slices.IndexFunc(copies, func(c *clusterpb.FoundCopy) bool { return c.Accepted > 0 }); i >= 0 {
		return &base.Refused{
			For: base.RefusedState,
			Reason: fmt.Sprintf("%s has a copy of %s/%d from before the restore of this cluster",
				base.NodeID(copies[i].NodeId), req.Name, copies[i].Shard),
			Instead: "to continue with that data, add --rediscover; otherwise move it away",
		}
	}
	for _, n := range hosts {
		if reason, failed := failures[n.NodeId]; failed {
			return &base.Refused{
				For: base.RefusedState,
				Reason: fmt.Sprintf("%s may have copies of %s from before the restore of this cluster (%s)",
					base.NodeID(n.NodeId), req.Name, reason),
				Instead: "start its node and its database, or remove the node",
			}
		}
	}
	return nil
}
