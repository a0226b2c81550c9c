package shards

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
	"github.com/cairndb/cairn/shard"
)

// member takes the steps of a copy whose database runs Raft itself. meta/shards/selfelecting decides them, and this
// file gathers the facts. member_steps.go carries the steps out.
type member struct {
	copy       *copyState
	claim      *claim
	retirement *retirement
	conditions *conditions
	handOver   *handOver
	policy     *policySteps
	backups    *backups

	// changing lets only one call at a time change the database's configuration. It is a semaphore so that a wait for
	// it can be cancelled.
	changing *semaphore.Weighted

	// copy.mu guards these fields.
	core       selfelecting.Member
	descriptor *metapb.RangeDescriptor // of the latest step, because that of a hibernated replica is only on disk
	local      *selfelecting.Status    // what the storage has reported last; nil if it has no member
	readAt     time.Time               // when that status was requested
	heldSwap   bool                    // the latest step has kept the range in its joint configuration
}

// step takes the next step. It returns true if the copy has nothing to do or wait for.
func (m *member) step(ctx context.Context, d *metapb.RangeDescriptor, id base.ReplicaID, r role) (done bool, _ error) {
	c := m.copy
	c.mu.Lock()
	m.descriptor = d
	c.mu.Unlock()
	claimed, storageErr := m.observe(ctx, d, id)
	c.mu.Lock()
	if ctx.Err() != nil { // the role or the leader has changed meanwhile
		c.mu.Unlock()
		return false, nil
	}
	general := c.driver.facts(d, id, r)
	f := m.facts(general)
	f.Claim.Member, f.Claim.Exists = claimed.GetMemberId(), claimed.GetMemberExists()
	if storageErr != nil {
		f.Local, f.StorageError = nil, reasonOf(storageErr)
		c.failures.add(storageErr)
	}
	var foundRollback bool
	if storageErr == nil {
		lost := whyLost(f)
		foundRollback = m.conditions.setLost(lost) && lost == rolledBackMember
	}
	next := m.core.Next(f)
	m.updateServing(f, r.term)
	if holdsSwap := m.core.CompletesSwap(f); holdsSwap != m.heldSwap {
		m.heldSwap = holdsSwap
		c.host.observer.OnShardChanged(c.id)
	}
	m.backups.onStep(general)
	c.mu.Unlock()
	if foundRollback {
		event := &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_LOST, Message: rolledBackMember}
		c.host.recordEvent(c.shardName, event)
	}
	switch {
	case next.Action != selfelecting.Idle:
		return false, m.carryOut(ctx, general, next)
	case next.Reason != "":
		return false, errors.New(next.Reason)
	}
	return true, nil
}

// observe claims the shard, and reads the status of its member. It returns the claim.
func (m *member) observe(
	ctx context.Context, d *metapb.RangeDescriptor, id base.ReplicaID,
) (claimed *metapb.ShardCopy, _ error) {
	c := m.copy
	if err := c.checkCapabilities(d); err != nil {
		return nil, err
	}
	err := m.claim.withLock(ctx, func() error {
		err := m.claim.ensure(uint64(id))
		claimed = m.claim.stored()
		return err
	})
	if err != nil {
		return nil, err
	}
	_, err = c.group.monitor.read(ctx, c.shard)
	return claimed, err
}

// facts returns the input of the state machine, without the stored claim. copy.mu is held.
func (m *member) facts(general leadership.Facts) selfelecting.Facts {
	c := m.copy
	lease, hasLease := c.host.store.Lease(c.id)
	f := selfelecting.Facts{
		Descriptor: general.Descriptor,
		Replica:    general.Replica,
		Leads:      general.Leads,
		HasLease:   hasLease && lease.Term() == general.Term,
		Down:       general.Down,
		Endpoints:  map[base.ReplicaID]string{},
		Now:        general.Now,
		Local:      m.local,
		Claim:      selfelecting.Claim{Creating: m.claim.creating},
		Running:    c.started,
		Successor:  general.Successor,
		Impairment: general.Impairment,
	}
	f.SingleLearner = c.group != nil && c.group.declaration().SingleLearner
	for _, r := range f.Descriptor.Replicas {
		f.Endpoints[base.ReplicaID(r.ReplicaId)] = c.host.endpoint(c.groupName, r.NodeId)
	}
	return f
}

// updateServing records whether the copy is the shard's leader. The database needs no right to serve, but backups and
// the reports to the schedulers depend on it. copy.mu is held.
func (m *member) updateServing(f selfelecting.Facts, term uint64) {
	c := m.copy
	right, epoch := c.serving.Load(), f.Descriptor.ShardLeader.GetEpoch()
	serves := f.Serves()
	if serves == (right != nil) && (!serves || right.epoch == epoch && right.term == term) {
		return
	}
	c.setServing(nil)
	if serves {
		c.setServing(&servingRight{epoch: epoch, term: term})
	}
}

// onStatus records the status of the local member, which is nil if the storage has none. It returns the status in the
// form that the other features take. An answer that was overtaken by a later one is not recorded.
func (m *member) onStatus(st *shard.RaftStatus, requestedAt time.Time) shard.Status {
	c := m.copy
	local := statusFacts(st)
	c.mu.Lock()
	d, old := m.descriptor, m.local
	isLatest := !requestedAt.Before(m.readAt)
	if isLatest {
		m.local, m.readAt = local, requestedAt
	}
	if isLatest && c.serving.Load() != nil && !local.SameLeader(old) {
		c.setServing(nil)
		c.cancel() // the step may be waiting for a commit
	}
	c.mu.Unlock()
	if isLatest && !local.Equal(old) {
		c.wake()
	}
	if st == nil {
		return shard.Status{ID: c.shard, Held: shard.Held{Missing: true}}
	}
	return describeMember(st, d)
}

// forget forgets the status, because the storage has stopped or has disposed of the member. copy.mu is held.
func (m *member) forget() { m.local, m.readAt = nil, time.Now() }

// changeBlocker returns why the replicas of the shard must not change now, or "". copy.mu is held.
func (m *member) changeBlocker(general leadership.Facts) string {
	f := m.facts(general)
	switch {
	case !f.Serves() || m.copy.serving.Load() == nil:
		return leaderNotReady(m.copy.waitReason)
	case m.core.CompletesSwap(f):
		m.heldSwap = true
		return desc.MembersChanging
	}
	return ""
}

// inspect adds the member to the description of a copy whose storage has answered.
func (m *member) inspect(out *clusterpb.CopyStatus) {
	c := m.copy
	c.mu.Lock()
	defer c.mu.Unlock()
	if m.descriptor == nil {
		return
	}
	out.Raft = &clusterpb.RaftStatus{}
	if l := m.local; l != nil {
		out.Raft = &clusterpb.RaftStatus{Cluster: l.Cluster, Member: l.Member, Leader: l.Leader, Term: l.Term}
	}
}

// isPublishedLeader reports whether clients are sent to this copy, and the copy leads. The leadership of the range may
// not have followed yet. copy.mu is held.
func (m *member) isPublishedLeader() bool {
	id := desc.ReplicaOn(m.descriptor, m.copy.host.node).GetReplicaId()
	f := selfelecting.Facts{Descriptor: m.descriptor, Replica: base.ReplicaID(id), Local: m.local}
	return m.descriptor != nil && f.IsPublishedLeader()
}

// retire is the leader's side of retirement.ask. It returns nil once the request is granted.
func (m *member) retire(ctx context.Context, r selfelecting.Retirement) error {
	c := m.copy
	if c.group == nil {
		return errNoStorage
	}
	if _, err := c.group.monitor.read(ctx, c.shard); err != nil {
		return err
	}
	d := c.descriptor()
	c.mu.Lock()
	own, right := desc.ReplicaOn(d, c.host.node), c.serving.Load()
	if own == nil || right == nil {
		c.mu.Unlock()
		return errors.New("the shard has no leader")
	}
	general := c.driver.facts(d, base.ReplicaID(own.ReplicaId), role{term: right.term, leads: true})
	next := selfelecting.Retire(m.facts(general), r)
	c.mu.Unlock()
	switch next.Action {
	case selfelecting.Renew:
		return m.renew(ctx, general.Term, next)
	case selfelecting.Remove:
		return m.changeMembers(ctx, next)
	}
	assert.Debug(next.Action == selfelecting.Idle, "the leader takes an unknown step to retire a member")
	if next.Reason != "" {
		return errors.New(next.Reason)
	}
	return nil
}

// whyLost returns the value for conditions.lost.
func whyLost(f selfelecting.Facts) string {
	switch {
	case !f.IsLost():
		return ""
	case f.Local != nil && f.Local.RolledBack:
		return rolledBackMember
	}
	return lostMember
}

func leaderNotReady(waitReason string) string {
	const notReady = "the shard's leader is not ready"
	if waitReason == "" {
		return notReady
	}
	return fmt.Sprintf("%s: %s", notReady, waitReason)
}
