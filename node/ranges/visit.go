package ranges

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// maxPause limits the backoff between failed visits to a range.
const maxPause = 30 * time.Second

// visit visits one range, for at most base.RequestTimeout. It returns the pause before the next visit.
func (c *Controller) visit(id base.RangeID) time.Duration {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	c.mu.Lock()
	s := c.state(id)
	todo := s.work
	s.work = work{}
	c.mu.Unlock()
	st, ok := c.store.State(id)
	switch {
	case ok && st.Role == raftgroup.Leader:
		s.leaderlessSince = time.Time{}
		done, err := c.visitAsLeader(ctx, id, s, todo)
		if err != nil { // retry the extra tasks at the next visit
			c.mu.Lock()
			s.work.checkSize, s.work.tryMerge = s.work.checkSize || todo.checkSize, s.work.tryMerge || todo.tryMerge
			c.mu.Unlock()
		}
		return c.nextVisitDelay(id, s, done, err)
	case ok && st.Leader == 0:
		s.publishedGeneration = 0
		return c.visitLeaderless(ctx, id, st.Replica, s)
	}
	c.onLostLeadership(id)
	return noWork
}

// nextVisitDelay returns the pause after a visit to a range that this node leads. The pause is short after a step,
// because a replica may catch up within milliseconds, and no event reports that. It grows exponentially while visits
// fail.
func (c *Controller) nextVisitDelay(id base.RangeID, s *state, done bool, err error) time.Duration {
	if err != nil && c.ctx.Err() == nil {
		s.failures++
		c.cfg.Logger.Info("cannot reconcile range; trying again", "range", id, "failures", s.failures, "error", err)
		return base.Backoff{Min: base.ReconcileInterval, Max: maxPause}.After(s.failures)
	}
	s.failures = 0
	switch {
	case done:
		s.lastStep = time.Time{}
		if s.awaitsFollowers && s.rechecks < maxRechecks {
			s.rechecks++
			return firstRecheck << (s.rechecks - 1)
		}
		return noWork
	case time.Since(s.lastStep) < recentStepWindow:
		return stepInterval
	}
	return base.ReconcileInterval
}

// onLostLeadership drops the state of a range that this node does not lead.
func (c *Controller) onLostLeadership(id base.RangeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.states, id)
	delete(c.lagging, id)
	delete(c.assignments, id)
	delete(c.alignments, id)
}

// visitLeaderless checks from time to time whether a replica without a leader still belongs to its range.
func (c *Controller) visitLeaderless(
	ctx context.Context, id base.RangeID, replica base.ReplicaID, s *state,
) time.Duration {
	if s.leaderlessSince.IsZero() {
		s.leaderlessSince = time.Now()
	}
	if left := OrphanAfter - time.Since(s.leaderlessSince); left > 0 {
		return left
	}
	s.leaderlessSince = time.Now()
	c.removeIfOrphaned(ctx, id, replica)
	return OrphanAfter
}

// removeIfOrphaned removes a replica if its range has removed it, was merged, or was dropped. It consults the index, so
// it skips the root range, which no index lists.
func (c *Controller) removeIfOrphaned(ctx context.Context, id base.RangeID, replica base.ReplicaID) {
	view := c.store.View(id)
	if view == nil {
		return
	}
	own := view.Descriptor
	ks := base.KeyspaceID(own.KeyspaceId)
	index, ok := route.IndexKeyspace(ks)
	if !ok {
		return
	}
	// Look up the first key: the range keeps it, even if it was split.
	start, end := route.IndexSpan(ks, own.Start)
	resp, err := c.router.Range(ctx, index, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1})
	if err != nil {
		return // the index is probably as unreachable as the leader
	}
	log := c.cfg.Logger.With("range", id, "replica", replica)
	if len(resp.Kvs) == 0 { // not published yet, or deleted
		if dropped, err := sysrecords.KeyspaceDropped(ctx, c.router, ks); err == nil && dropped {
			log.Info("removing replica", "reason", "keyspace dropped", "keyspace", ks)
			c.store.RemoveReplica(id)
		}
		return
	}
	indexed := &metapb.RangeDescriptor{}
	if err := proto.Unmarshal(resp.Kvs[0].Value, indexed); err != nil {
		log.Error("cannot decode index entry", "error", err)
		return
	}
	if change.IsSubsumed(own, c.store.LeftNeighbor(own), indexed) {
		log.Info("removing replica", "reason", "range merged", "into", indexed.RangeId)
		c.store.RemoveReplica(id)
		return
	}
	if below, ok := change.Orphaned(own, replica, c.cfg.Node, indexed); ok {
		log.Info("removing replica", "reason", "the range has removed it", "generation", indexed.Generation)
		c.store.Removed(id, replica, below)
	}
}

// visitAsLeader visits a range that this node leads. It reports whether no work is left.
func (c *Controller) visitAsLeader(ctx context.Context, id base.RangeID, s *state, todo work) (done bool, err error) {
	st, ok, err := c.store.Status(ctx, id)
	if err != nil || !ok || st.Role != raftgroup.Leader || st.Descriptor == nil {
		return false, err // a change of leader requeues the range
	}
	seen := c.observe(ctx, &st)
	if len(s.quarantined) > 0 {
		seen.Obstacles = c.recheckQuarantined(ctx, s, st.Descriptor)
	}
	c.addStalledReplicas(&seen, st.Descriptor)
	// Take the step before publishing, because the step does not depend on any other range being available.
	stepsDone, busy, err := c.step(ctx, s, &st, seen)
	behind := c.reportReplicas(&st, seen, busy)
	s.awaitsFollowers = slices.ContainsFunc(behind, func(n base.NodeID) bool { return !slices.Contains(seen.Down, n) })
	if !s.awaitsFollowers {
		s.rechecks = 0
	}
	d := st.Descriptor
	if !stepsDone {
		if v := c.store.View(id); v != nil && v.Descriptor.Generation > d.Generation {
			d = v.Descriptor // the step has changed the descriptor
		}
	}
	if publishErr := c.publish(ctx, s, d); publishErr == nil {
		done = c.finishMerge(ctx, s, d)
	} else {
		err = errors.Join(err, publishErr)
	}
	if todo.checkSize {
		err = errors.Join(err, c.checkSize(ctx, id))
	}
	if todo.hot != nil {
		c.splitHot(ctx, s, *todo.hot)
	}
	if todo.tryMerge {
		c.merge(ctx, id)
	}
	return done && stepsDone && busy == "", err // no event reports that a range is no longer busy
}

// reportReplicas passes the leader's view of the other replicas to the journal. It returns the nodes that are behind.
func (c *Controller) reportReplicas(st *raftgroup.Status, seen change.Observed, busy string) []base.NodeID {
	d := st.Descriptor
	states := ReplicaStates{Behind: change.LaggingNodes(d, seen), Declined: change.DeclinedNodes(d, seen), Busy: busy}
	for _, n := range c.recentlyFailedOver() {
		if desc.ReplicaOn(d, n) != nil && !slices.Contains(states.Declined, n) {
			states.Declined = append(states.Declined, n)
		}
	}
	slices.Sort(states.Declined)
	if d.Shard != nil {
		states.Stuck = c.shards.Stuck(d, seen.Lagging)
	}
	states.NotServing = seen.Blocked != "" && seen.Blocked != desc.ShardPaused && seen.Blocked != desc.MembersChanging
	// No event reports that the leader stops declining a node, or that its storage answers again. So these ranges are
	// polled too.
	c.setLagging(st.Range, len(states.Behind)+len(states.Declined) > 0 || states.NotServing)
	c.reports.SetReplicaStates(st.Range, states)
	return states.Behind
}

func (c *Controller) observe(ctx context.Context, st *raftgroup.Status) change.Observed {
	seen := change.Observe(st, c.unreachable())
	seen.Locality = c.cfg.Locality
	if base.KeyspaceID(st.Descriptor.KeyspaceId).Managed() {
		seen.Lagging, seen.Blocked = c.shards.ChangeBlockers(ctx, st)
		seen.Obstacles = c.shards.Obstacles(st.Descriptor)
	}
	return seen
}

// addStalledReplicas adds an obstacle for each replica whose node could not record its own election.
func (c *Controller) addStalledReplicas(seen *change.Observed, d *metapb.RangeDescriptor) {
	for _, r := range d.Replicas {
		if !c.store.PeerDiskStalled(base.NodeID(r.NodeId)) {
			continue
		}
		if seen.Obstacles == nil {
			seen.Obstacles = make(map[base.ReplicaID]string)
		}
		seen.Obstacles[base.ReplicaID(r.ReplicaId)] = store.StalledDiskObstacle
	}
}

// publish publishes the descriptor to the index of its keyspace, unless the index already has it.
func (c *Controller) publish(ctx context.Context, s *state, d *metapb.RangeDescriptor) error {
	index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
	if !ok || s.publishedGeneration >= d.Generation {
		return nil
	}
	// The index may still list shards whose keys this one has taken over in a merge or a recovery.
	replacesEntries := desc.Partitioned(d) && (d.Absorbing != 0 || d.Recovery > 0 && len(d.Replicas) == 1)
	if base.KeyspaceID(d.KeyspaceId).Managed() && !replacesEntries {
		c.publisher.add(d)
	} else if !c.inIndex(ctx, index, d) {
		key := route.DescriptorKey(d)
		_, err := c.router.Write(ctx, index, key, &kvpb.Command{
			Body: &kvpb.Command_PublishDescriptor{PublishDescriptor: &kvpb.PublishDescriptor{Key: key, Descriptor_: d}},
		})
		if err == nil {
			err = c.unpublishMerged(ctx, index, d)
		}
		if err != nil {
			return err
		}
	}
	s.publishedGeneration = d.Generation
	return nil
}

// inIndex reports whether the index already has the descriptor. Usually the previous leader published it, and ten
// thousand new leaders should not all write it again. A stale read suffices, because the generation of an index entry
// only grows.
func (c *Controller) inIndex(ctx context.Context, index base.KeyspaceID, d *metapb.RangeDescriptor) bool {
	start, end := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), d.Start)
	resp, err := c.router.Range(ctx, index, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1, Serializable: true})
	if err != nil || len(resp.Kvs) == 0 {
		return false
	}
	indexed := &metapb.RangeDescriptor{}
	return proto.Unmarshal(resp.Kvs[0].Value, indexed) == nil && indexed.RangeId == d.RangeId &&
		indexed.Generation >= d.Generation
}

// step takes the next step of the range's replica change. done reports that no work remains. busy is the reason why the
// scheduler should leave the range alone now, or "".
func (c *Controller) step(
	ctx context.Context, s *state, st *raftgroup.Status, seen change.Observed,
) (done bool, busy string, err error) {
	step, done, busy := c.nextStep(st, seen, c.store.Now())
	assert.Debug(step.Transfer == 0 || desc.Replica(st.Descriptor, step.Transfer) != nil,
		"the leadership is transferred to a replica that the range does not have")
	switch {
	case done:
	case step.Transfer != 0 && c.shards.HandOver(st.Range, step.Transfer):
	case step.Transfer != 0 && c.isQuarantined(ctx, st.Descriptor, step.Transfer):
		c.cfg.Logger.Info("the intended leader is in quarantine", "range", st.Range, "to", step.Transfer)
		s.quarantined = append(s.quarantined, step.Transfer)
	case step.Transfer != 0:
		c.cfg.Logger.Info("transferring leadership", "range", st.Range, "to", step.Transfer, "reason", step.Reason)
		c.store.Transfer(st.Range, step.Transfer)
	case step.Propose != nil: // a step without a transfer or a proposal only waits
		err = c.propose(ctx, s, st, &step)
	}
	return done, busy, err
}

// propose proposes the membership change of a step.
func (c *Controller) propose(ctx context.Context, s *state, st *raftgroup.Status, step *change.Step) error {
	assert.Debug(step.Propose.Generation > st.Descriptor.Generation, "a change of replicas keeps the generation")
	cmd, cc, err := apply.Change(st.Descriptor, step.Propose)
	if err != nil {
		return err
	}
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	_, err = c.store.Propose(ctx, raftgroup.Proposal{Range: st.Range, Data: data, Change: cc})
	var stale *base.StaleGeneration
	switch {
	case errors.As(err, &stale):
		return nil // the range has changed: visit it again
	case err != nil:
		return err
	}
	c.cfg.Logger.Info("replicas changed",
		"range", st.Range, "reason", step.Reason, "generation", step.Propose.Generation)
	s.lastStep = time.Now()
	return nil
}
