package operations

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/meta/story"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// rolloutDriver drives all rollouts, which meta/rollout decides.
type rolloutDriver struct {
	cfg      *Config
	ledger   *ledger
	surveyor surveyor

	mu   sync.Mutex
	core *rollout.Driver // nil unless this node leads `sys`
	term uint64
}

// ClusterVersion returns the finalized version.
func (m *Manager) ClusterVersion(ctx context.Context) (base.Version, error) {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.ClusterVersionKey())
	return base.ClusterVersion(string(kv.GetValue())), err
}

// Finalize raises the cluster version to the one that all nodes run.
func (m *Manager) Finalize(ctx context.Context, dryRun bool) (previous, version base.Version, err error) {
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (_ bool, err error) {
		previous = r.version
		version, err = r.addFinalization(t)
		return version != previous && !dryRun, err
	})
	return previous, version, err
}

// OnHeartbeat implements membership.Driver. It returns nil unless this node leads `sys`, and has read the records in
// its current term.
func (m *Manager) OnHeartbeat(h *metapb.HeartbeatRequest) (t *metapb.Targets) {
	m.rollouts.withCore(func(core *rollout.Driver, now base.Instant) { t = core.OnHeartbeat(now, h) })
	return t
}

// Start implements driver. The steps of the plan are the rollout's stages.
func (d *rolloutDriver) Start(ctx context.Context, req *request, r *records) (_ plan, err error) {
	s, wanted := r.rolloutState(), req.op.Rollout
	if wanted.Kind == metapb.RolloutKind_ROLLOUT_KIND_CONFIG {
		// Reason is set only if Cairn itself reverts a version whose time to live has expired.
		if wanted.Reason != "" && s.Document(wanted.Document).GetStable() != wanted.From {
			return plan{}, refuse("another version has replaced the one that expired", "")
		}
		if wanted, err = d.withDocument(ctx, wanted, s); err != nil {
			return plan{}, err
		}
	}
	op, err := rollout.Start(wanted, r.lastOpID+1, s, d.cfg.UnixMicros())
	if err != nil {
		return plan{}, err
	}
	if op.OpId <= r.lastOpID {
		return plan{change: operation.Change{Op: op}, alreadyActive: true}, nil
	}
	survey := rolloutSurvey{cluster: &cluster{}}
	if req.dryRun {
		survey.collect(ctx, d.surveyor, r)
	}
	steps := rollout.Plan(s, op, &survey)
	if why := s.Window.Obstacle(d.cfg.UnixMicros()); why != "" && operation.AwaitsWindow(op) {
		steps = slices.Insert(steps, 0, "waits because "+why+"; a rollout with --now does not wait")
	}
	return plan{change: operation.Change{Op: op}, steps: steps, needsAllUnchanged: true}, nil
}

// Cancel implements driver.
func (d *rolloutDriver) Cancel(op *metapb.Operation, _ *records) (operation.Change, error) {
	return d.changeActive(op, rollout.Cancel)
}

// Pause implements driver.
func (d *rolloutDriver) Pause(op *metapb.Operation, _ *records) (operation.Change, error) {
	return d.changeActive(op, rollout.Pause)
}

// Resume implements driver.
func (d *rolloutDriver) Resume(op *metapb.Operation, _ *records) (operation.Change, error) {
	return d.changeActive(op, rollout.Resume)
}

// changeActive cancels, pauses or resumes a rollout with f, unless the rollout has ended.
func (d *rolloutDriver) changeActive(
	op *metapb.Operation, f func(op *metapb.Operation, nowMicros int64) *metapb.Operation,
) (operation.Change, error) {
	if !operation.Active(op) {
		return operation.Change{}, operation.EndedError(op)
	}
	return operation.Change{Op: f(op, d.cfg.UnixMicros())}, nil
}

// Step implements driver. It takes at most one step of one rollout.
func (d *rolloutDriver) Step(ctx context.Context) (schedule, error) {
	termCore := d.withCore(func(*rollout.Driver, base.Instant) {})
	if termCore == nil {
		return idle, nil
	}
	// inTerm calls f only if the term is still the same, because records from an earlier term may be outdated.
	inTerm := func(f func(now base.Instant)) {
		d.withCore(func(core *rollout.Driver, now base.Instant) {
			if core == termCore {
				f(now)
			}
		})
	}
	stepCtx, cancel := context.WithTimeout(ctx, rolloutStepTimeout)
	defer cancel()
	r, err := d.ledger.readRecords(stepCtx)
	if err != nil {
		return schedule{}, err
	}
	state, survey, needed := r.rolloutState(), &rolloutSurvey{cluster: &cluster{}}, false
	inTerm(func(now base.Instant) {
		termCore.SetState(now, state)
		survey.began, needed = now, termCore.NeedsSurvey(now, d.cfg.UnixMicros())
	})
	if needed {
		survey.collect(stepCtx, d.surveyor, r)
	}
	var step *rollout.Change
	var timers rollout.Timers
	inTerm(func(now base.Instant) {
		step, timers = termCore.Step(now, d.cfg.UnixMicros(), survey), termCore.Timers(now)
	})
	if step != nil {
		return schedule{after: rolloutPoll, onChange: true}, d.store(ctx, r, step)
	}
	err = d.handleTimers(stepCtx, timers)
	next := idle
	switch {
	case len(state.Rollouts()) > 0 || len(timers.Expired) > 0:
		next.after = max(rolloutPoll, scanPause(d.cfg.Store.Now().Sub(survey.began), uint64(len(survey.ranges))))
	case timers.Next > 0:
		next.after = timers.Next
	}
	return next, err
}

// withCore calls f with the core of this term, if this node leads `sys`. It returns that core, or nil.
func (d *rolloutDriver) withCore(f func(*rollout.Driver, base.Instant)) *rollout.Driver {
	d.mu.Lock()
	defer d.mu.Unlock()
	st, ok := d.cfg.Store.State(base.RangeSys)
	if !ok || st.Role != raftgroup.Leader {
		d.core = nil
		return nil
	}
	if d.core == nil || d.term != st.Term {
		assert.Debug(d.core == nil || st.Term > d.term, "the driver of rollouts returns to an earlier term")
		d.core, d.term = rollout.NewDriver(d.cfg.Store.Now()), st.Term
	}
	f(d.core, d.cfg.Store.Now())
	return d.core
}

// handleTimers reverts the versions of documents that have expired, and finalizes an upgrade if that is due.
func (d *rolloutDriver) handleTimers(ctx context.Context, timers rollout.Timers) error {
	for _, expired := range timers.Expired {
		if _, _, err := d.ledger.begin(ctx, d, &request{op: &metapb.Operation{Rollout: expired}}); err != nil {
			d.cfg.Logger.Warn("cannot replace an expired version; trying again",
				"document", expired.Document, "error", err)
		}
	}
	if !timers.Finalize {
		return nil
	}
	return d.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		version, err := r.addFinalization(t)
		return version != r.version, err
	})
}

// store records a step of a rollout, unless any record has changed since r was read.
func (d *rolloutDriver) store(ctx context.Context, r *records, c *rollout.Change) error {
	var t sysrecords.Txn
	r.requireUnchanged(&t)
	r.addChange(&t, operation.Change{Op: c.Op})
	if c.Document != nil {
		assert.Debug(c.Document.Stable <= c.Document.Latest, "a version becomes stable that does not exist")
		t.PutMessage(sysrecords.DocumentKey(c.Document.Name), c.Document)
	}
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	written, err := d.ledger.commit(ctx, r, &t)
	if written {
		d.ledger.countEnded(c.Op)
		d.cfg.Logger.Info("rollout", "id", c.Op.OpId, "what", operation.Describe(c.Op), "step", c.What)
		d.cfg.Events.Record(&clusterpb.Event{
			Kind:        clusterpb.Kind_KIND_ROLLOUT,
			OperationId: c.Op.OpId,
			Operation:   story.Summarize(c.Op),
			Message:     fmt.Sprintf("operation %d (%s): %s", c.Op.OpId, operation.Describe(c.Op), c.What),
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

func (s *rolloutSurvey) collect(ctx context.Context, from surveyor, r *records) {
	c, err := from.survey(ctx, r)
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
		// Otherwise a shard whose writes need all its copies could never get new settings.
		r.minCopies = min(r.minCopies, len(desc.NodesOfKind(r.RangeDescriptor, desc.Copy))-1)
	}
	for _, f := range allocator.SafeToStop(c.snapshot(), nodeIDs(nodes)) {
		// A change of settings needs no successor: it never hands over to a copy that cannot take over.
		if f.Outage != allocator.NoOutage && (stop || f.Outage != allocator.NoSuccessor) {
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

// LeadersOf implements rollout.Survey.
func (s *rolloutSurvey) LeadersOf(group string, node uint64) (n uint64) {
	for i := range s.ranges {
		if r := &s.ranges[i]; r.leader == node && r.Shard.GetGroup() == group {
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
