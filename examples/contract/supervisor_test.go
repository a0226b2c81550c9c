package contract_test

import (
	"context"
	"errors"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// supervisor makes a faulty storage a shard.Supervisor.
type supervisor struct{ *faulty }

func (s supervisor) PrepareYield(ctx context.Context, _ shard.ID, _ shard.Epoch, _ shard.Member) error {
	return s.call(ctx, "PrepareYield", func() error { return nil })
}

func (s supervisor) SetPaused(ctx context.Context, _ shard.ID, _ bool) error {
	return s.call(ctx, "SetPaused", func() error { return nil })
}

// breakSupervisedLeader returns a database whose leader fails every call except Status.
func breakSupervisedLeader(t *testing.T, report func(*shard.Status)) (d *database, leader, follower *node) {
	d = startWrapped(t, 3, func(f *faulty) shard.Storage { return supervisor{f} })
	d.fill(client.ShardGroupOptions{})
	leader, followers, _ := d.roles()
	d.storages[leader].with(func(f *faults) {
		f.report = report
		f.before = func(context.Context, string) error { return errors.New("the disk hangs") }
	}).latest.Notify()
	return d, leader, followers[0]
}

func TestFailoverNeedsNoAnswerOfFailedStorage(t *testing.T) {
	d, leader, _ := breakSupervisedLeader(t, func(s *shard.Status) { s.Conditions = shard.Failed("the disk hangs") })
	d.await("another copy leads", func() bool { return d.shard().ShardLeader.NodeId != leader.id })
	d.expect("first")
}

func TestOnlyForcedTransferBecomesFailover(t *testing.T) {
	d, leader, follower := breakSupervisedLeader(t, func(s *shard.Status) {
		s.Conditions = s.Conditions.With("disk-hung", shard.Unfit, "the disk hangs")
	})
	id := d.shard().RangeId
	ctx, cancel := context.WithCancel(d.ctx)
	defer cancel()
	go d.admin().TransferRange(ctx, &clusterpb.TransferRangeRequest{RangeId: id, ToNode: follower.id})
	d.awaitEvent(clusterpb.Kind_KIND_REFUSED, "cannot hand over")
	cancel()
	d.expect("first")
	if got := d.shard().ShardLeader.NodeId; got != leader.id {
		t.Fatalf("got leader %d without force, want %d", got, leader.id)
	}
	_, err := d.admin().TransferRange(d.ctx,
		&clusterpb.TransferRangeRequest{RangeId: id, ToNode: follower.id, Force: true})
	d.check(err)
	d.expect("first")
}
