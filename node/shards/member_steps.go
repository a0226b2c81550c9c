package shards

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
	"github.com/cairndb/cairn/shard"
)

// carryOut takes a step that the state machine has chosen.
func (m *member) carryOut(ctx context.Context, f leadership.Facts, next selfelecting.Step) error {
	c := m.copy
	switch next.Action {
	case selfelecting.Publish:
		return m.publish(ctx, f.Descriptor, next.Leader)
	case selfelecting.MoveRange:
		c.transfer(ctx, leadership.Step{To: next.To, Reason: next.Reason})
		return nil
	case selfelecting.ChangeRange:
		return c.promote(ctx, f, leadership.Step{Descriptor: next.Descriptor, Reason: next.Reason})
	case selfelecting.Start:
		return m.start(ctx, next.Start)
	case selfelecting.Rejoin:
		return m.rejoin(ctx, f.Descriptor, next.Member)
	case selfelecting.Discard:
		return m.discard(ctx)
	case selfelecting.Renew:
		if err := m.renew(ctx, f.Term, next); err != nil {
			return err
		}
		c.updateUnlessRestarted(m.core.OnRenewed)
		return nil
	case selfelecting.TransferRaft:
		return m.transfer(ctx, f, next)
	case selfelecting.Resign:
		epoch := f.Descriptor.ShardLeader.GetEpoch()
		return m.policy.resign(ctx, leadership.Step{Action: leadership.Resign, Epoch: epoch, Reason: next.Reason})
	}
	if err := m.changeMembers(ctx, next); err != nil {
		return err
	}
	return m.awaitChange(ctx)
}

// publish writes the leader that the database has elected to the descriptor. Any replica may do that.
func (m *member) publish(ctx context.Context, d *metapb.RangeDescriptor, l *metapb.ShardLeader) error {
	c := m.copy
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	write := ctx
	if endsRecovery(d) {
		// The command moves the leadership of the range, which may cancel this step before the response arrives. No
		// event would then report the possible loss.
		write, cancel = context.WithTimeout(c.host.ctx, base.RequestTimeout)
		defer cancel()
	}
	c.host.router.Learn(d)
	cmd := &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: &kvpb.SetShardLeader{Leader: l}}}
	_, err := c.host.router.Write(write, base.KeyspaceID(d.KeyspaceId), desc.ShardKey(uint32(c.shard)), cmd)
	if err != nil {
		return err
	}
	m.recordLeader(d, l)
	c.awaitWake(ctx) // until the local replica has applied the command
	return nil
}

// recordLeader records the events of a new epoch. before is the descriptor that still names the previous leader.
func (m *member) recordLeader(before *metapb.RangeDescriptor, l *metapb.ShardLeader) {
	c, last := m.copy, before.ShardLeader
	record := func(kind clusterpb.Kind, detail clusterpb.Detail, message string) {
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:       kind,
			Detail:     detail,
			Epoch:      l.Epoch,
			PeerNodeId: last.GetNodeId(),
			Message:    message,
		})
	}
	if l.Epoch == last.GetEpoch() {
		return
	}
	detail := clusterpb.Detail_DETAIL_ELECTED
	if last == nil {
		detail = clusterpb.Detail_DETAIL_FIRST_LEADER
	}
	record(clusterpb.Kind_KIND_LEADER_CHANGED, detail, "elected by the database: "+l.Endpoint)
	if endsRecovery(before) {
		record(clusterpb.Kind_KIND_POSSIBLE_LOSS, clusterpb.Detail_DETAIL_UNSPECIFIED,
			"the shard was recovered from one copy, which may lack writes")
	}
}

// endsRecovery reports whether the next leader of a shard is the first one after a recovery.
func endsRecovery(d *metapb.RangeDescriptor) bool {
	return d.ShardLeader != nil && leadership.Recoveries(d.ShardLeader.Epoch) < d.Recovery
}

// start makes the storage run the local member. The claim names the member before the call, and confirms it afterwards.
func (m *member) start(ctx context.Context, args selfelecting.StartArgs) error {
	c := m.copy
	if err := c.backoffError(); err != nil {
		return err
	}
	if err := m.callStart(ctx, args); err != nil {
		if ctx.Err() == nil {
			c.updateUnlessRestarted(func() { c.failures.add(err) })
		}
		return err
	}
	c.updateUnlessRestarted(func() {
		c.started = true
		m.claim.endCreation()
		m.core.OnStarted(args)
	})
	return nil
}

func (m *member) callStart(ctx context.Context, args selfelecting.StartArgs) error {
	c := m.copy
	raft, err := c.group.requireRaft()
	if err != nil {
		return err
	}
	var stamp shard.Stamp
	err = m.claim.withLock(ctx, func() error {
		err := m.claim.markStarting(args.Member)
		stamp = shard.Stamp(m.claim.stored().GetStamp())
		return err
	})
	if err != nil {
		return err
	}
	encode := func(p selfelecting.Peer) shard.Peer { return shard.Peer(p) }
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	err = raft.Start(call, shard.RaftMember{
		Identity: shard.Identity{Shard: c.shard, Cluster: args.Cluster, Member: args.Member},
		Mode:     shard.StartMode(args.Mode),
		Voters:   agentwire.ConvertAll(args.Voters, encode),
		Peers:    agentwire.ConvertAll(args.Peers, encode),
		Paused:   args.Paused,
		Stamp:    stamp,
		Notify:   func() { c.group.monitor.notify(c.shard) },
	})
	if err != nil {
		return err
	}
	// The member may vote from now on, so the claim must record that even if the step was cancelled.
	return m.claim.withLock(c.host.ctx, m.claim.markStarted)
}

// rejoin asks the leader for a new ID, because the local member is lost.
func (m *member) rejoin(ctx context.Context, d *metapb.RangeDescriptor, member uint64) error {
	c := m.copy
	lost := selfelecting.Retirement{Cluster: desc.RaftCluster(d), Member: member, Lost: true}
	if err := m.retirement.ask(ctx, d, lost); err != nil {
		return fmt.Errorf("the member has lost its log, and waits for a new ID: %s; if most members have lost theirs, "+
			"see cairn shard recover %s", reasonOf(err), c.shardName)
	}
	c.mu.Lock()
	m.core.OnRejoining(c.host.store.Now())
	c.mu.Unlock()
	c.host.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_LOST,
		Message: selfelecting.LostMember,
	})
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	for ctx.Err() == nil && desc.ReplicaOfMember(c.descriptor(), member) != nil {
		c.awaitWake(ctx)
	}
	return nil
}

// discard disposes of a member that the descriptor does not list, so that the storage can start the one that it does.
func (m *member) discard(ctx context.Context) error {
	c := m.copy
	ctx, cancel := c.group.withStallTimeout(ctx, longCallTimeout, c.shard)
	defer cancel()
	err := m.claim.withLock(ctx, func() error {
		_, err := m.retirement.dispose(ctx)
		return err
	})
	if errors.Is(err, errForeignMember) { // no leader can end this wait, so the node refuses the copy
		c.updateUnlessRestarted(func() { c.failures.add(err) })
	}
	return err
}

// renew gives a member a new ID.
func (m *member) renew(ctx context.Context, term uint64, step selfelecting.Step) error {
	c := m.copy
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	c.host.logger.Info("giving a member a new ID", "shard", c.shardName, "member", step.Member, "reason", step.Reason)
	change := &kvpb.ChangeShard{RenewMember: step.Member}
	return c.proposeInTerm(ctx, term, &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: change}})
}

// changeMembers adds, promotes or removes one member of the database's cluster.
func (m *member) changeMembers(ctx context.Context, step selfelecting.Step) error {
	c := m.copy
	raft, err := c.group.requireRaft()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := m.changing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer m.changing.Release(1)
	var change string
	switch step.Action {
	case selfelecting.AddLearner:
		change = fmt.Sprint("add member ", step.Peer.Member, " as a learner")
		err = raft.AddLearner(ctx, c.shard, shard.Peer(step.Peer))
	case selfelecting.Promote:
		change = fmt.Sprint("promote member ", step.Peer.Member)
		err = raft.Promote(ctx, c.shard, shard.Peer(step.Peer))
	default:
		assert.Debug(step.Action == selfelecting.Remove, "the state machine has chosen a step that nothing carries out")
		change = fmt.Sprint("remove member ", step.Member)
		err = raft.Remove(ctx, c.shard, step.Member)
	}
	if err != nil {
		return fmt.Errorf("the database cannot %s: %s", change, reasonOf(err))
	}
	c.host.logger.Debug("members changed", "shard", c.shardName, "change", change)
	return nil
}

// awaitChange returns an error if the status of the storage does not show the change that has just committed. The next
// step then follows after a pause, instead of repeating that change in a tight loop.
func (m *member) awaitChange(ctx context.Context) error {
	c := m.copy
	if _, err := c.group.monitor.read(ctx, c.shard); err != nil {
		return err
	}
	if len(c.woken) == 0 {
		return errors.New(desc.MembersChanging)
	}
	return nil
}

// transfer asks the database to elect the successor of a hand-over.
func (m *member) transfer(ctx context.Context, f leadership.Facts, step selfelecting.Step) error {
	c := m.copy
	raft, err := c.group.requireRaft()
	if err != nil || m.handOver.cancelIfUnfit(ctx, f, step.To) {
		return err
	}
	defer m.handOver.endAttempt()
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	c.host.store.KeepAwake(c.id) // the leadership of the range is about to follow
	if err := raft.Transfer(call, c.shard, shard.Peer(step.Peer)); err != nil && ctx.Err() == nil {
		c.host.logger.Info("hand-over failed; the leader continues", "shard", c.shardName, "reason", reasonOf(err))
	}
	return nil
}
