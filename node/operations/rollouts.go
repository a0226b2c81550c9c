package operations

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// beginRollout starts a rollout, and describes its stages.
func (m *Manager) beginRollout(
	ctx context.Context, request *metapb.Rollout, dryRun bool,
) (op *metapb.Operation, steps []string, err error) {
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (_ bool, err error) {
		s, complete := r.rolloutState(), request
		if request.Kind == metapb.RolloutKind_ROLLOUT_KIND_CONFIG {
			// Reason is set only if Cairn itself reverts a version whose time to live has expired.
			if request.Reason != "" && s.Document(request.Document).GetStable() != request.From {
				return false, refuse("another version has replaced the one that expired", "")
			}
			if complete, err = m.withDocument(ctx, request, s); err != nil {
				return false, err
			}
		}
		if op, err = rollout.Start(complete, r.lastOpID+1, s, m.cfg.UnixMicros()); err != nil {
			return false, err
		}
		if op.OpId <= r.lastOpID {
			steps = []string{fmt.Sprintf("already in progress as operation %d", op.OpId)}
			return false, nil
		}
		survey := rolloutSurvey{cluster: &cluster{}}
		if dryRun {
			survey.collect(ctx, m, r)
		}
		steps = rollout.Plan(s, op, &survey)
		if dryRun {
			op.OpId = 0
			return false, nil
		}
		r.requireUnchanged(t)
		r.addNewOperation(t, operation.Change{Op: op})
		return true, nil
	})
	return op, steps, err
}

// changeRollout cancels, pauses or resumes a rollout.
func changeRollout(op *metapb.Operation, change clusterpb.OperationChange, nowMicros int64) (operation.Change, error) {
	switch {
	case !operation.Active(op):
		return operation.Change{}, operation.EndedError(op)
	case change == clusterpb.OperationChange_OPERATION_CHANGE_CANCEL:
		return operation.Change{Op: rollout.Cancel(op, nowMicros)}, nil
	case change == clusterpb.OperationChange_OPERATION_CHANGE_PAUSE:
		return operation.Change{Op: rollout.Pause(op, nowMicros)}, nil
	}
	return operation.Change{Op: rollout.Resume(op, nowMicros)}, nil
}

// ClusterVersion returns the finalized version.
func (m *Manager) ClusterVersion(ctx context.Context) (base.Version, error) {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.ClusterVersionKey())
	return base.ClusterVersion(string(kv.GetValue())), err
}

// Finalize raises the cluster version to the one that all nodes run.
func (m *Manager) Finalize(ctx context.Context, dryRun bool) (previous, version base.Version, err error) {
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (_ bool, err error) {
		previous = r.version
		version, err = rollout.Finalize(r.rolloutState())
		r.requireUnchanged(t)
		t.Put(sysrecords.ClusterVersionKey(), []byte(version.String()))
		return version != previous && !dryRun, err
	})
	return previous, version, err
}

// OnHeartbeat implements membership.Driver. It returns nil unless this node leads `sys`, and has read the records in
// its current term.
func (m *Manager) OnHeartbeat(h *metapb.HeartbeatRequest) (t *metapb.Targets) {
	m.withDriver(func(d *rollout.Driver, now base.Instant) { t = d.OnHeartbeat(now, h) })
	return t
}

// withDriver calls f with the driver of this term, if this node leads `sys`. It returns that driver, or nil.
func (m *Manager) withDriver(f func(*rollout.Driver, base.Instant)) *rollout.Driver {
	d := &m.rollouts
	d.Lock()
	defer d.Unlock()
	st, ok := m.cfg.Store.State(base.RangeSys)
	if !ok || st.Role != raftgroup.Leader {
		d.driver = nil
		return nil
	}
	if d.driver == nil || d.term != st.Term {
		d.driver, d.term = rollout.NewDriver(m.cfg.Store.Now()), st.Term
	}
	f(d.driver, m.cfg.Store.Now())
	return d.driver
}

// runRollouts steps the rollouts while this node leads `sys`. It has its own goroutine, so that another operation's
// slow index scan cannot delay a rollback.
func (m *Manager) runRollouts() {
	for m.ctx.Err() == nil {
		changed := m.nextChange()
		var timer <-chan time.Time
		if wait, err := m.stepRollouts(); err != nil {
			m.cfg.Logger.Debug("cannot step the rollouts; trying again", "error", err)
			timer = time.After(operationPoll)
		} else if wait > 0 {
			timer = time.After(wait)
		}
		select {
		case <-changed:
		case <-timer:
		case <-m.ctx.Done():
		}
	}
}

// stepRollouts takes at most one step. It returns the time until the next step, or 0 if no step is needed until `sys`
// changes.
func (m *Manager) stepRollouts() (wait time.Duration, err error) {
	termDriver := m.withDriver(func(*rollout.Driver, base.Instant) {})
	if termDriver == nil {
		return 0, nil
	}
	// inTerm calls f only if the term is still the same, because records from an earlier term may be outdated.
	inTerm := func(f func(now base.Instant)) {
		m.withDriver(func(d *rollout.Driver, now base.Instant) {
			if d == termDriver {
				f(now)
			}
		})
	}
	ctx, cancel := context.WithTimeout(m.ctx, rolloutStepTimeout)
	defer cancel()
	r, err := m.readRecords(ctx)
	if err != nil {
		return 0, err
	}
	state, survey, needed := r.rolloutState(), &rolloutSurvey{cluster: &cluster{}}, false
	inTerm(func(now base.Instant) {
		termDriver.SetState(now, state)
		survey.began, needed = now, termDriver.NeedsSurvey(now)
	})
	if needed {
		survey.collect(ctx, m, r)
	}
	var step *rollout.Change
	var timers rollout.Timers
	inTerm(func(now base.Instant) {
		step, timers = termDriver.Step(now, m.cfg.UnixMicros(), survey), termDriver.Timers(now)
	})
	if step != nil {
		return rolloutPoll, m.commitStep(r, step)
	}
	for _, expired := range timers.Expired {
		if _, _, err := m.beginRollout(ctx, expired, false /* dryRun */); err != nil {
			m.cfg.Logger.Warn("cannot replace an expired version; trying again",
				"document", expired.Document, "error", err)
		}
	}
	if timers.Finalize {
		_, _, err = m.Finalize(ctx, false /* dryRun */)
	}
	if len(state.Rollouts()) > 0 || len(timers.Expired) > 0 {
		return max(rolloutPoll, scanPause(m.cfg.Store.Now().Sub(survey.began), uint64(len(survey.ranges)))), err
	}
	return timers.Next, err
}

func (m *Manager) commitStep(r *records, c *rollout.Change) error {
	var t sysrecords.Txn
	r.requireUnchanged(&t)
	r.addChange(&t, operation.Change{Op: c.Op})
	if c.Document != nil {
		t.PutMessage(sysrecords.DocumentKey(c.Document.Name), c.Document)
	}
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	written, err := t.Commit(ctx, m.cfg.Cluster)
	if written {
		m.countEnded(c.Op)
		m.trace(ctx, r, c.Op)
		m.cfg.Logger.Info("rollout", "id", c.Op.OpId, "what", operation.Describe(c.Op), "step", c.What)
		m.cfg.Events.Record(&clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_ROLLOUT,
			Message: fmt.Sprintf("operation %d (%s): %s", c.Op.OpId, operation.Describe(c.Op), c.What),
		})
	}
	return err
}

// withProgress sets the Waiting field of an active rollout. The value is not stored, but arrives in the responses to
// this node's heartbeats.
func (m *Manager) withProgress(op *metapb.Operation) *metapb.Operation {
	if op.Rollout == nil {
		return op
	}
	for _, p := range m.cfg.Targets().GetRollouts() {
		if p.OpId == op.OpId && p.Generation == op.Generation {
			op.Waiting = p.Waiting
		}
	}
	return op
}

// rolloutSurvey implements rollout.Survey. If the survey has failed, no node counts as safe to stop, but the rollout
// can still check the health of the nodes that it has already changed.
type rolloutSurvey struct {
	*cluster
	began   base.Instant
	failure string
}

func (s *rolloutSurvey) collect(ctx context.Context, m *Manager, r *records) {
	c, err := m.survey(ctx, r)
	if err != nil {
		s.failure = "cannot read the state of the ranges: " + err.Error()
		return
	}
	s.cluster = c
}

// Began implements rollout.Survey.
func (s *rolloutSurvey) Began() base.Instant { return s.began }

// Unsafe implements rollout.Survey. It reports only what would stop a range, because the nodes return before their
// replicas would be replaced.
func (s *rolloutSurvey) Unsafe(nodes []uint64, stop bool) string {
	if s.failure != "" {
		return s.failure
	}
	c := *s.cluster
	c.ranges = slices.DeleteFunc(slices.Clone(c.ranges), func(r rangeState) bool {
		// New settings cannot harm a witness, which has no database.
		return !stop && (len(change.Voters(r.RangeDescriptor)) < 3 || !r.hasOn(nodes, desc.Copy))
	})
	for i := 0; i < len(c.ranges) && !stop; i++ {
		r := &c.ranges[i]
		// A change of settings needs no successor: it never hands over to a copy that cannot take over.
		r.leader, r.unfit = 0, nil
		// Otherwise a shard whose writes need all its copies could never get new settings.
		r.minCopies = min(r.minCopies, len(desc.NodesOfKind(r.RangeDescriptor, desc.Copy))-1)
	}
	for _, f := range c.stopFindings(nodes) {
		if f.Quorum {
			return c.formatFinding(f) + c.describeMissingVoters(nodes, f.Range)
		}
	}
	return ""
}

// describeMissingVoters returns a suffix for a message that explains why voters of a range do not count, such as "; n2
// is down".
func (c *cluster) describeMissingVoters(stopped []uint64, id base.RangeID) (text string) {
	r := &c.ranges[slices.IndexFunc(c.ranges, func(r rangeState) bool { return r.RangeId == uint64(id) })]
	for _, n := range change.Voters(r.RangeDescriptor) {
		switch _, silent := c.unreachable[uint64(n)]; {
		case silent:
			text += fmt.Sprintf("; %s is down", n)
		case slices.Contains(r.behind, n):
			text += fmt.Sprintf("; %s is behind", n)
		case slices.Contains(r.unfit, n):
			text += fmt.Sprintf("; %s cannot take over", n)
		case slices.Contains(stopped, uint64(n)) && (slices.Contains(c.onHold, uint64(n)) || !c.mayLead(uint64(n))):
			text += fmt.Sprintf("; %s is reserved or drained", n)
		}
	}
	return text
}

// Behind implements rollout.Survey.
func (s *rolloutSurvey) Behind(node uint64) string {
	for i := range s.ranges {
		if r := &s.ranges[i]; slices.Contains(r.behind, base.NodeID(node)) &&
			slices.Contains(change.Voters(r.RangeDescriptor), base.NodeID(node)) {
			return fmt.Sprintf("%s of %s", base.RangeID(r.RangeId), s.keyspaceName(base.KeyspaceID(r.KeyspaceId)))
		}
	}
	return s.failure
}

// Leaders implements rollout.Survey.
func (s *rolloutSurvey) Leaders(node uint64) (n uint64) {
	for i := range s.ranges {
		if s.ranges[i].leader == node {
			n++
		}
	}
	return n
}

// ShardLeaders implements rollout.Survey.
func (s *rolloutSurvey) ShardLeaders() []uint64 {
	nodes := map[uint64]bool{}
	for i := range s.ranges {
		if r := &s.ranges[i]; r.Shard != nil {
			nodes[r.leader] = true
		}
	}
	return slices.Sorted(maps.Keys(nodes))
}

// Holders implements rollout.Survey.
func (s *rolloutSurvey) Holders(group string) []uint64 {
	nodes := map[uint64]bool{}
	for i := range s.ranges {
		if r := &s.ranges[i]; r.Shard != nil && r.Shard.Group == group {
			for _, p := range r.Replicas {
				if p.Kind != desc.Witness {
					nodes[p.NodeId] = true
				}
			}
		}
	}
	return slices.Sorted(maps.Keys(nodes))
}
