package shards

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/shard"
)

// claim is the value of a shard's key.
type claim struct {
	Shard     shard.ID
	Leader    shard.Member
	YieldedAt *shard.Position // where the previous leader stopped, after a planned hand-over
}

// localCopy is the controller's state of a copy.
type localCopy struct {
	*controller
	id      shard.ID
	key     string
	members []shard.Member
	wakeUp  chan struct{}
	cancel  context.CancelFunc // ends the current step when the key changes; guarded by mu
	epoch   shard.Epoch        // at which the copy leads or follows
}

func (l *localCopy) wake() {
	select {
	case l.wakeUp <- struct{}{}:
	default:
	}
}

func (l *localCopy) run(ctx context.Context) error {
	var retry <-chan time.Time
	for ctx.Err() == nil {
		select {
		case <-l.wakeUp:
		case <-retry:
		case <-ctx.Done():
			return nil
		}
		retry = nil
		if l.step(ctx) != nil {
			retry = time.After(retryPause)
		}
	}
	return nil
}

// step moves the copy toward the role that the shard's claim gives it. The preferred leader is the first member that is
// alive and not drained.
func (l *localCopy) step(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	l.mu.Lock()
	l.cancel = cancel
	kv, created := l.keys[l.key], l.keys[createdKey] != nil
	preferred := l.members[max(0, slices.IndexFunc(l.members, func(m shard.Member) bool {
		return l.keys[fmt.Sprint(nodePrefix, m.Node)] != nil && l.keys[fmt.Sprint(drainPrefix, m.Node)] == nil
	}))]
	l.mu.Unlock()
	if kv == nil {
		if created && preferred.Node == l.node { // only one node campaigns
			return l.assign(ctx, 0, preferred, nil)
		}
		return nil
	}
	var c claim
	if err := json.Unmarshal(kv.Value, &c); err != nil {
		return err
	}
	goal := shard.Copy{
		ID:      l.id,
		Replica: l.node + 1,
		Epoch:   shard.Epoch(kv.ModRevision),
		Leader:  c.Leader,
		Members: l.members,
		Notify:  l.wake,
	}
	holdsClaim := kv.Lease == int64(l.lease)
	switch {
	case holdsClaim && l.epoch < goal.Epoch:
		return l.takeOver(ctx, goal, c.YieldedAt)
	case holdsClaim && preferred.Node != l.node:
		return l.handOver(ctx, preferred)
	case c.Leader.Node != l.node && l.epoch < goal.Epoch:
		if err := l.db.Follow(ctx, goal); err != nil {
			return err
		}
		l.epoch = goal.Epoch
	}
	return nil
}

// takeOver leads if the local copy has every acknowledged write. Otherwise it passes the key to a copy that is ahead.
func (l *localCopy) takeOver(ctx context.Context, goal shard.Copy, yieldedAt *shard.Position) error {
	own, err := l.db.Fence(ctx, l.id, goal.Epoch)
	if err != nil {
		return err
	}
	if yieldedAt == nil || *yieldedAt != own.Position {
		other, theirs, err := l.fenceOther(goal.Epoch)
		if err != nil {
			return err
		}
		ours := own.Position
		if theirs.Epoch > ours.Epoch || theirs.Epoch == ours.Epoch && theirs.Offset > ours.Offset {
			return l.assign(ctx, goal.Epoch, other, nil)
		}
	}
	goal.Leads = func() bool { return time.Now().Before(*l.leaseEnd.Load()) }
	goal.HasLease = goal.Leads
	if err := l.db.Lead(ctx, goal); err != nil {
		return err
	}
	l.epoch = goal.Epoch
	return nil
}

// fenceOther fences one more copy, which makes a majority of three.
func (l *localCopy) fenceOther(e shard.Epoch) (shard.Member, shard.Position, error) {
	for _, m := range l.members {
		if m.Node != l.node {
			if held, err := l.fenceAt(m.Node, FenceRequest{l.id, e}); err == nil {
				return m, held.Position, nil
			}
		}
	}
	return shard.Member{}, shard.Position{}, errors.New("no other copy answers")
}

func (l *localCopy) handOver(ctx context.Context, to shard.Member) error {
	l.handOverSlots <- struct{}{}
	defer func() { <-l.handOverSlots }()
	status, err := l.db.Status(ctx, l.id)
	isReadySuccessor := func(f shard.Follower) bool { return f.Replica == to.Replica && f.CaughtUp }
	if err != nil || !slices.ContainsFunc(status[0].Followers, isReadySuccessor) {
		return err // Notify reports when the successor has caught up
	}
	epoch := l.epoch
	l.epoch = 0 // lead again after an error
	yieldCtx, cancel := context.WithTimeout(ctx, leaseTTL)
	defer cancel()
	at, err := l.db.Yield(yieldCtx, l.id, epoch, to)
	if err != nil {
		return err
	}
	return l.assign(ctx, epoch, to, &at)
}

// assign gives the key to a member if the key still has the given epoch, and waits until the key changes. After an
// error, nothing was written.
func (l *localCopy) assign(ctx context.Context, epoch shard.Epoch, to shard.Member, yieldedAt *shard.Position) error {
	l.mu.Lock()
	node := l.keys[fmt.Sprint(nodePrefix, to.Node)]
	l.mu.Unlock()
	if node == nil {
		return errors.New("the successor is down")
	}
	value, err := json.Marshal(claim{l.id, to, yieldedAt})
	if err != nil {
		return err
	}
	unchanged := clientv3.Compare(clientv3.ModRevision(l.key), "=", int64(epoch))
	put := clientv3.OpPut(l.key, string(value), clientv3.WithLease(clientv3.LeaseID(node.Lease)))
	select {
	case l.writes <- clientv3.OpTxn([]clientv3.Cmp{unchanged}, []clientv3.Op{put}, nil):
	case <-ctx.Done():
	}
	<-ctx.Done()
	return nil
}
