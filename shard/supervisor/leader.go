package supervisor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// errLeaseEnded ends the role of a leader that no longer serves. The right to serve also ends just before Yield.
var errLeaseEnded = errors.New("the server has become a replica: its lease was late, or it was demoted by hand")

var errVotersChanged = errors.New("the voters have changed, and the server learns of that only in an election: " +
	"implement supervisor.Synchronous in the driver")

// lead is the first half of shard.Storage.Lead: it promotes the server.
func (m *managedCopy) lead(ctx context.Context, c shard.Copy) error {
	if m.view.Load().ledger.Led == c.Epoch { // a second promotion would give two histories the same epoch
		return m.setMembers(c)
	}
	m.endRole()
	err := m.record(func(l *ledger) {
		l.create()
		l.accept(c.Epoch)
	})
	if err != nil {
		return err
	}
	if err := m.awaitDetached(ctx); err != nil {
		return err
	}
	v := m.view.Load()
	held, err := v.ledger.held()
	switch {
	case err != nil, !held.Whole:
		return errLost
	case m.hasLostSinceElection(c.Epoch, held):
		return errors.New("the server has restarted, and lacks data that it had when it was elected")
	}
	if err := m.record(func(l *ledger) { l.lead(c) }); err != nil {
		return err
	}
	m.label(datadir.WorthOfLeader(c))
	m.detachedAt = 0
	m.view.Update(func(v *view) { v.promotedAt = held.Position.Offset })
	if err := m.promote(ctx, c, held.Position); err != nil {
		m.stopServing(ctx)
		asking, cancel := context.WithTimeout(ctx, detachTimeout)
		defer cancel()
		_, _ = m.observe(asking) // the promotion may have revealed a fault; without an answer, the last one counts
		m.view.Update(func(v *view) { v.resigned = v.seen.Fault != "" && ctx.Err() == nil })
		return fmt.Errorf("promote the server: %w", err)
	}
	m.log.Info("promoted the server", "epoch", c.Epoch, "offset", held.Position.Offset)
	m.startRole(leading, c, func(ctx context.Context) error { return m.runLeader(ctx, c) })
	return nil
}

func (m *managedCopy) promote(ctx context.Context, c shard.Copy, at shard.Position) error {
	defer m.endWork()
	return m.view.Load().driver.Lead(ctx, c, at)
}

// hasLostSinceElection reports whether the copy may hold less than Cairn has assumed when it began an epoch.
func (m *managedCopy) hasLostSinceElection(e shard.Epoch, held shard.Held) bool {
	if m.answered != e {
		return held.Async.RolledBack
	}
	return held.Position.Compare(m.answer.Position) < 0 || held.Async.RolledBack && !m.answer.Async.RolledBack
}

// setMembers passes a later generation of the members to the leader's task.
func (m *managedCopy) setMembers(c shard.Copy) error {
	if err := m.checkLeads(c.Epoch); err != nil {
		return err
	}
	m.view.Update(func(v *view) {
		if c.Generation >= v.assignment.Generation {
			v.assignment = c
		}
	})
	return nil
}

// awaitCommit returns when enough of c.Members have acknowledged all that the leader holds now.
func (m *managedCopy) awaitCommit(ctx context.Context, c shard.Copy) error {
	calledAt := time.Now()
	var target *uint64
	return tasks.Poll(ctx, func() (bool, error) {
		if err := m.checkLeads(c.Epoch); err != nil {
			return false, err
		}
		v := m.view.Load()
		if v.seenAt.Before(calledAt) || v.generation < c.Generation {
			return false, nil
		}
		if target == nil {
			target = &v.seen.Position.Offset
		}
		// Each offset is raised by one, so that a follower that is not connected does not count even for an empty log.
		committed := c.Committed(func(member shard.Member) uint64 {
			if member.Replica == c.Replica {
				return *target + 1
			} else if acked, ok := v.seen.Acked[addressOf(member, m.id)]; ok {
				return acked + 1
			}
			return 0
		})
		return committed > *target, nil
	})
}

// checkSuccessor returns an error if a hand-over would stop the leader for a server that does not answer, or that
// would not receive the leader's last writes in time.
func (m *managedCopy) checkSuccessor(ctx context.Context, e shard.Epoch, to shard.Member) error {
	if err := m.checkLeads(e); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, detachTimeout)
	defer cancel()
	if _, err := m.view.Load().driver.PositionOf(ctx, to); err != nil {
		return fmt.Errorf("the server at %s cannot take over: %w", addressOf(to, m.id), err)
	}
	hasCaughtUp := func(f shard.Follower) bool { return f.Replica == to.Replica && f.CaughtUp }
	err := tasks.Poll(ctx, func() (bool, error) {
		return slices.ContainsFunc(m.view.Load().followers, hasCaughtUp), nil
	})
	if err != nil {
		return fmt.Errorf("the server at %s cannot take over, because it has not caught up: see cairn shard show %s",
			addressOf(to, m.id), m.name)
	}
	return nil
}

// yield is shard.Storage.Yield. It may be repeated.
func (m *managedCopy) yield(ctx context.Context, e shard.Epoch, to shard.Member) (shard.Position, error) {
	if v := m.view.Load(); v.ledger.Led != e || !v.running() || v.ledger.RolledBack {
		return shard.Position{}, m.notLeading(e)
	}
	if err := m.awaitSuccessor(ctx, e, to); err != nil {
		return shard.Position{}, err
	}
	m.endRole()
	if err := m.ensureDetached(ctx); err != nil {
		return shard.Position{}, err
	}
	o, err := m.observe(ctx)
	if err != nil {
		return shard.Position{}, err
	}
	var last error
	err = tasks.Poll(ctx, func() (bool, error) {
		var at shard.Position
		at, last = m.view.Load().driver.PositionOf(ctx, to)
		return last == nil && at == o.Position, nil
	})
	if err != nil {
		return shard.Position{}, fmt.Errorf("the server at %s has not received offset %d: %w",
			addressOf(to, m.id), o.Position.Offset, errors.Join(err, last))
	}
	m.view.Update(func(v *view) { v.ledger.yield() })
	if m.disks.Check() == nil { // clients wait for the hand-over, and the follower writes the label too
		m.label(datadir.Redundant)
	}
	return o.Position, nil
}

// awaitSuccessor waits until the successor of a synchronous leader answers. If that fails, the server is still a
// primary, so Cairn can let it continue.
func (m *managedCopy) awaitSuccessor(ctx context.Context, e shard.Epoch, to shard.Member) error {
	var last error
	err := tasks.Poll(ctx, func() (bool, error) {
		if v := m.view.Load(); v.assignment.Mode.Async || !v.leads() {
			return true, nil
		}
		last = m.checkSuccessor(ctx, e, to)
		return last == nil, nil
	})
	if err != nil {
		return errors.Join(err, last)
	}
	return nil
}

func (m *managedCopy) checkLeads(e shard.Epoch) error {
	if v := m.view.Load(); !v.leads() || v.assignment.Epoch != e {
		return m.notLeading(e)
	}
	return nil
}

func (m *managedCopy) notLeading(e shard.Epoch) error {
	if failure := m.view.Load().failure; failure != "" {
		return errors.New(failure)
	}
	return fmt.Errorf("%s does not lead at epoch %d", m.name, e)
}

// runLeader is the task of a leader. It reports a failure before it cleans up, because the lease does the fencing, and
// a server that hangs must not delay the failover.
func (m *managedCopy) runLeader(ctx context.Context, c shard.Copy) error {
	stopPacing := m.startPacing(ctx)
	err := m.watchLeader(ctx, c)
	stopPacing()
	if ctx.Err() != nil {
		if m.needsWatchdog() { // the call that has ended the task may fail before it detaches the server
			m.stopServing(ctx)
		}
		return nil
	}
	if errors.Is(err, errLeaseEnded) && m.view.Load().assignment.Server.HandingOver() {
		m.stopServing(ctx)
		if tasks.Wait(ctx, yieldWait) != nil {
			return nil
		}
	}
	m.fail(err)
	m.stopServing(ctx)
	return nil
}

// watchLeader returns when the server has exited, or is no longer the primary. It outlasts every other fault, which
// conditions.go reports to Cairn. The server counts the members in counted.
func (m *managedCopy) watchLeader(ctx context.Context, counted shard.Copy) error {
	interval := tasks.Tick
	if m.needsWatchdog() {
		interval = watchdogInterval
	}
	var progress progress
	lease := watchdog{copy: m, dueSince: time.Now()}
	for {
		next := m.view.Load().assignment
		var o Observation
		var last error
		err := tasks.RunWatched(ctx, interval, lease.checkLease, func(ctx context.Context) error {
			return tasks.Poll(ctx, func() (bool, error) {
				last = m.changeMembers(ctx, counted, next)
				if errors.Is(last, errVotersChanged) {
					return false, last
				} else if last == nil {
					counted = next
					o, last = m.refresh(ctx)
				}
				return last == nil, m.exitError()
			})
		})
		c := m.view.Load().assignment
		switch {
		case m.exitError() != nil:
			return m.exitError()
		case err == nil && !o.Primary:
			return errLeaseEnded
		case errors.Is(err, errLeaseEnded), err == nil && lease.checkLease() != nil:
			if err := lease.bridgeLateLease(ctx, c); err != nil {
				return err
			}
			counted = c
			continue
		case err != nil:
			return err
		}
		followers := progress.update(time.Now(), c, o)
		m.deductSent(c, o, followers)
		m.publishFollowers(followers)
		m.view.Update(func(v *view) { v.generation = counted.Generation })
		if err := m.pause(ctx, tasks.UntilMultiple(interval)); err != nil {
			return err
		}
	}
}

// changeMembers makes a synchronous primary count the members of next.
func (m *managedCopy) changeMembers(ctx context.Context, counted, next shard.Copy) error {
	driver, canChange := m.view.Load().driver.(Synchronous)
	switch {
	case next.Mode.Async || slices.Equal(counted.Members, next.Members):
		return nil
	case canChange:
		return m.ask(func() error { return driver.SetMembers(ctx, next) })
	case !slices.Equal(votersOf(counted), votersOf(next)):
		return errVotersChanged
	}
	return nil
}

func votersOf(c shard.Copy) []shard.Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(member shard.Member) bool { return !member.Voter })
}

func (m *managedCopy) publishFollowers(followers []shard.Follower) {
	before := m.view.Load().followers
	m.view.Update(func(v *view) {
		v.followers = followers
		v.hadFollower = slices.ContainsFunc(followers, func(f shard.Follower) bool { return f.CaughtUp })
	})
	if !slices.EqualFunc(before, followers, func(x, y shard.Follower) bool { return x.CaughtUp == y.CaughtUp }) {
		m.notify()
	}
}

// progress has the offsets that the leader has had within caughtUpWithin, oldest first.
type progress []offsetAt

type offsetAt struct {
	offset uint64
	at     time.Time
}

// update adds an observation, and returns the state of the other members. A follower has caught up if it has
// acknowledged what the leader had caughtUpWithin ago.
func (p *progress) update(now time.Time, c shard.Copy, o Observation) (followers []shard.Follower) {
	*p = slices.DeleteFunc(*p, func(old offsetAt) bool { return now.Sub(old.at) > caughtUpWithin })
	*p = append(*p, offsetAt{o.Position.Offset, now})
	for _, member := range c.Members {
		if member.Replica == c.Replica {
			continue
		}
		f := shard.Follower{Replica: member.Replica, BytesLeft: o.Bytes}
		if acked, ok := o.Acked[addressOf(member, c.ID)]; ok {
			f.CaughtUp = acked >= (*p)[0].offset
			f.BytesLeft = int64(o.Position.Offset - min(acked, o.Position.Offset))
		}
		followers = append(followers, f)
	}
	return followers
}

// addressOf returns the HOST:PORT of a member's server, or "" if the member's endpoint is not known yet.
func addressOf(member shard.Member, id shard.ID) string {
	host, port, err := Address(member.Endpoint, id)
	if err != nil {
		return ""
	}
	return net.JoinHostPort(host, strconv.Itoa(port))
}

func (v view) leads() bool { return v.role == leading && v.failure == "" && v.running() }

func (v view) serves() bool { return v.leads() && v.assignment.HasLease() }
