package shards

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// ChangeBlockers returns what holds up a change of a shard's replicas. The replicas in lagging must not vote or lead
// yet, because the leader's storage reports that their data has not caught up. If wait is not empty, it explains why no
// replica may change now.
func (s *Shards) ChangeBlockers(ctx context.Context, st *raftgroup.Status) (lagging []base.ReplicaID, wait string) {
	c := s.registry.find(st.Range)
	if c == nil {
		return nil, leaderNotReady("")
	}
	if leadership.FollowsUpstream(st.Descriptor) {
		return s.changeBlockersOfFollower(ctx, st.Descriptor)
	}
	wait = c.changeBlocker(st)
	if wait != "" && wait != desc.MembersChanging {
		return nil, wait
	}
	lagging, err := s.Lagging(ctx, st.Descriptor)
	switch {
	case err != nil:
		return nil, "the shard's storage does not answer: " + reasonOf(err)
	case st.Descriptor.Shard.Paused:
		return lagging, desc.ShardPaused
	case wait != "":
		return lagging, wait
	}
	// A new copy that replaces a faulty one must be able to take over (see Obstacles).
	c.successors.refresh(ctx, st.Descriptor, recently(), true /* toLead */, func(r *metapb.Replica) bool {
		return isLearner(r) && !slices.Contains(lagging, base.ReplicaID(r.ReplicaId))
	})
	return lagging, ""
}

// changeBlocker returns why the leader of a shard's range must not change its replicas now, or "".
func (c *localCopy) changeBlocker(st *raftgroup.Status) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.facts(st.Descriptor, st.Replica, role{term: st.Term, leads: true})
	if desc.ModeOf(st.Descriptor) == desc.ModeSelfElecting {
		return c.member.changeBlocker(f)
	}
	confirmed := c.core.Confirmed(f)
	if desc.HasInSyncSet(st.Descriptor) { // Lead or Confirm may be waiting for the very copy that has to be replaced
		confirmed = c.core.Opened(f)
	}
	switch {
	case f.StopForCut || c.action == leadership.Stop:
		return "the shard is being split or merged"
	case !confirmed:
		return leaderNotReady(c.waitReason)
	}
	return ""
}

// Stuck returns the nodes, ascending, of those lagging replicas of a shard that have made no progress for a while. This
// node must lead the shard, and must repeat the call while a replica lags. It does not block.
func (s *Shards) Stuck(d *metapb.RangeDescriptor, lagging []base.ReplicaID) []base.NodeID {
	c := s.registry.find(base.RangeID(d.RangeId))
	if c == nil {
		return nil
	}
	return c.laggards.stuck(d, lagging)
}

// Conditions returns those conditions of a local copy and of its storage that can affect a decision. It does not call
// the storage. The caller must not modify them.
func (s *Shards) Conditions(id base.RangeID) []*metapb.Condition {
	c := s.registry.find(id)
	if c == nil || c.group == nil || c.kind() == desc.Witness {
		return nil
	}
	return slices.Concat(c.group.vitals.decisive(), c.conditions.latest())
}

// Lagging asks the storage which followers of a shard have not caught up. This node must lead the shard.
// If the shard has an in-sync set, a copy also lags until it is in sync. A witness never lags.
func (s *Shards) Lagging(ctx context.Context, d *metapb.RangeDescriptor) ([]base.ReplicaID, error) {
	c := s.registry.find(base.RangeID(d.RangeId))
	if c == nil {
		return nil, errNoStorage
	}
	return c.lagging(ctx, d)
}

// Refusal returns the reason why the storage refuses the copy of a range, or "". It records a refusal as an event.
func (s *Shards) Refusal(id base.RangeID) string {
	c := s.registry.find(id)
	if c == nil {
		return ""
	}
	c.mu.Lock()
	reason := c.failures.refusal(c.started)
	c.mu.Unlock()
	if reason != "" {
		s.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_REFUSED,
			Message: "the storage refuses a new copy: " + reason,
		})
	}
	return reason
}

// Bytes returns the size of a local copy, as of its latest status.
func (s *Shards) Bytes(id base.RangeID) int64 { return s.registry.latestStatus(id).Bytes }

// ReadNeeds asks a node for the space that another copy of its shard takes now, by use. It returns nil if the node does
// not answer, or has no copy.
func (s *Shards) ReadNeeds(ctx context.Context, d *metapb.RangeDescriptor, node base.NodeID) map[string]int64 {
	return s.host.readCopy(ctx, d, node).GetNeeds()
}

// TransferProgress returns how many bytes of a shard's data this node has sent to the shard's learners.
func (s *Shards) TransferProgress(d *metapb.RangeDescriptor) (sent, total uint64) {
	st := s.registry.latestStatus(base.RangeID(d.RangeId))
	for _, r := range d.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			left := min(max(follower(&st, r).BytesLeft, 0), st.Bytes)
			sent, total = sent+uint64(st.Bytes-left), total+uint64(st.Bytes)
		}
	}
	assert.Debug(sent <= total, "more than all data of a shard was sent")
	return sent, total
}

// AddLoad implements membership.Database.
func (s *Shards) AddLoad(l *metapb.NodeLoad) {
	l.Bytes += uint64(s.host.bytes.Load())
	for _, g := range s.host.groups {
		vitals := g.vitals.latest()
		g.unhealthy.addTo(vitals)
		l.Storages = append(l.Storages, vitals)
	}
	for _, m := range s.monitors {
		l.CopyingSlowed = cmp.Or(l.CopyingSlowed, m.rate.overloadReason())
	}
}

// RecentLoad returns the load of the partitioned shards that this node has led.
func (s *Shards) RecentLoad(q *clusterpb.LoadQuery) (bands []*clusterpb.LoadBand) {
	period := cmp.Or(time.Duration(q.Seconds)*time.Second, reshard.HeatRetention)
	for _, m := range s.monitors {
		m.load.mu.Lock()
		bands = append(bands, m.load.Bands(s.host.store.Now(), base.KeyspaceID(q.KeyspaceId), period, int(q.Limit))...)
		m.load.mu.Unlock()
	}
	for _, b := range bands {
		b.NodeId = uint64(s.host.node)
	}
	return bands
}

// ConfigurableGroup is a group whose storage may take settings.
type ConfigurableGroup struct {
	Name, Document string // as in Group
	Configurable   shard.Configurable
}

// Configurable returns the groups whose storage may take settings.
func (s *Shards) Configurable() (groups []ConfigurableGroup) {
	for _, g := range s.host.groups {
		if storage, ok := g.database().(shard.Configurable); ok {
			groups = append(groups, ConfigurableGroup{Name: g.Name, Document: g.Document, Configurable: storage})
		}
	}
	return groups
}

// Securable returns the storage of a group if it takes credentials, and otherwise nil. It fails while the group's agent
// is not attached.
func (s *Shards) Securable(group string) (shard.Securable, error) {
	return storageWith[shard.Securable](s.host.groups, group, agentwire.FeatureCredentials)
}

// Declarer is like Securable, for a storage that takes declarations.
func (s *Shards) Declarer(group string) (shard.Declarer, error) {
	return storageWith[shard.Declarer](s.host.groups, group, agentwire.FeatureDeclare)
}

// Driller is like Securable, for a storage that takes part in drills.
func (s *Shards) Driller(group string) (shard.Driller, error) {
	return storageWith[shard.Driller](s.host.groups, group, agentwire.FeatureDrill)
}

// Problem returns why a storage of this node is not healthy, or "".
func (s *Shards) Problem() (problem string) {
	for _, g := range s.host.groups {
		if a := g.agent; a != nil && !a.Attached() {
			return fmt.Sprintf("the storage agent of %s is not attached", g.Name)
		}
		if problem := s.stampers[g].problem(); problem != "" {
			return g.Name + ": " + problem
		}
	}
	for _, c := range s.registry.all() {
		if failure := s.registry.latestStatus(c.id).Conditions.Reason(shard.Down); failure != "" {
			problem = max(problem, fmt.Sprintf("%s: %s", c.shardName, failure)) // max makes the choice deterministic
		}
	}
	return problem
}

// IsRecovering reports whether a copy that does not work yet makes progress, for example with a crash recovery.
func (s *Shards) IsRecovering() bool {
	isRecovery := func(c *metapb.Condition) bool { return c.Progressing && c.Effect >= metapb.Effect_EFFECT_UNFIT }
	return slices.ContainsFunc(s.host.groups, func(g *localGroup) bool {
		return slices.ContainsFunc(g.vitals.decisive(), isRecovery)
	}) || slices.ContainsFunc(s.registry.all(), func(c *localCopy) bool {
		return slices.ContainsFunc(c.conditions.latest(), isRecovery)
	})
}

// SurveyCopies adds the positions of this node's copies to a survey, and the copies that a recovery could salvage. It
// leaves out those of a storage that does not answer.
func (s *Shards) SurveyCopies(ctx context.Context, survey *clusterpb.Survey) {
	held := map[*localGroup]map[shard.ID]shard.Held{}
	for g, m := range s.monitors {
		if storage := g.salvager(); storage != nil {
			kept, _ := listKeptCopies(ctx, storage) // the plan then expects a greater loss
			for _, k := range kept {
				survey.Copies = append(survey.Copies, k.Claim)
			}
		}
		if all, err := m.read(ctx); err == nil {
			held[g] = make(map[shard.ID]shard.Held, len(all))
			for i := range all {
				held[g][all[i].ID] = all[i].Held
			}
		}
	}
	for _, r := range survey.Replicas {
		c := s.registry.find(base.RangeID(r.Descriptor_.RangeId))
		if c == nil || held[c.group] == nil {
			continue
		}
		h := held[c.group][c.shard]
		if l := r.Descriptor_.Shard.GetLineage(); l != nil && !c.claim.hasSwitched(ctx, l) { // h describes former data
			h = shard.Held{Whole: slices.Contains(l.Prepared, r.ReplicaId)}
		}
		if whole := h.Whole && !h.Missing; !whole || h.Position != (shard.Position{}) { // else it is still starting
			r.Copy = &clusterpb.Copy{
				Whole:    whole,
				Position: positionOf(h.Position).Proto(),
				Heard:    positionOf(h.Async.Heard).Proto(),
			}
		}
	}
}
