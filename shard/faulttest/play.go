package faulttest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
)

// inapplicable is the reason why a fault makes no sense for a system.
type inapplicable string

const errOneProcess inapplicable = "the database and its node are one process, so see the same fault of the machine"

// Error implements error.
func (i inapplicable) Error() string { return string(i) }

// play runs one fault under load, heals it, and judges the outcome. An error means that there is no verdict.
func (c *cluster) play(ctx context.Context, f fault) (Result, error) {
	result := Result{Fault: f.name}
	before, err := c.awaitHealth(ctx, recoveryTimeout)
	if err != nil {
		return result, fmt.Errorf("the cluster is not healthy before the fault: %w", err)
	}
	s := &scene{cluster: c, ctx: ctx, layout: before[0], cutRules: map[portRule]struct{}{}}
	if f.applies != nil {
		if err := f.applies(s); err != nil {
			return result, err
		}
	}
	began := time.Now()
	s.startLoads(f)
	if f.blocksLeader && c.cairn != nil && len(s.followers) > 0 {
		// Each failover of the earlier faults would double Cairn's patience. A hand-over resets that brake.
		s.switchOver(1)
		if layouts, err := c.awaitHealth(ctx, recoveryTimeout); err == nil {
			before, s.layout = layouts, layouts[0]
		} else {
			s.must(err)
		}
	}
	s.begin = c.now()
	var injected, healed time.Duration
	var after []layout
	var o observation
	if s.err == nil {
		c.log.Info("fault begins", "fault", f.name, "leader", s.leader.Name)
		f.inject(s)
		injected = c.now()
		o.othersServed = s.hold(f)
		healed = c.now()
		c.log.Info("fault ends", "fault", f.name)
		after, result.Down = s.heal(f)
		c.log.Info("recovery ends", "fault", f.name, "down", result.Down)
	}
	var histories []history
	for _, l := range s.loads {
		h := l.stop(s.begin)
		histories = append(histories, h)
		o.servedSince = o.servedSince || h.servedBetween(injected, c.now())
		if h.inconsistent != nil {
			s.problems = append(s.problems, h.inconsistent.Error())
		}
	}
	if s.err != nil {
		return result, s.err
	}
	o.servedInFault = histories[0].servedBetween(injected, healed)
	o.leaderChanged = after != nil && !slices.EqualFunc(before, after, func(a, b layout) bool {
		return a.leader == b.leader && a.epoch == b.epoch
	})
	if err := s.measure(&result, histories, after); err != nil || c.cairn == nil {
		return result, err
	}
	if result.Lost > 0 {
		isReported := func(ctx context.Context) error { return c.cairn.checkLossReported(ctx, began) }
		result.LossReported = await(ctx, eventTimeout, isReported) == nil
	}
	o.problems = append(s.problems, c.takeProblems()...)
	result.Violations = judge(c.promises, f.impact, result, o)
	return result, nil
}

// startLoads returns when the application writes to each shard.
func (s *scene) startLoads(f fault) {
	pause := s.cfg.Pause
	if f.hurried {
		pause = min(pause, time.Millisecond)
	}
	for id := range shard.ID(s.cfg.Shards) {
		l, err := s.startLoad(s.ctx, id, pause)
		s.loads = append(s.loads, l)
		s.must(err)
	}
	s.must(s.awaitWrites(s.now(), recoveryTimeout))
	s.wait(warmUp)
}

// awaitWrites waits until the application has made a write to each shard that began after a time.
func (s *scene) awaitWrites(since, timeout time.Duration) error {
	return await(s.ctx, timeout, func(context.Context) error {
		if id := slices.IndexFunc(s.loads, func(l *load) bool { return !l.hasWrittenSince(since) }); id >= 0 {
			return fmt.Errorf("the application cannot write to shard %d", id)
		}
		return nil
	})
}

// hold lets the fault last, and reports whether a machine that it has not hit has served meanwhile.
//
// A fault lasts until Cairn has had the time to act on it. If writes must resume, it also lasts until another machine
// has served, because only then can a former leader do harm. A write of the application does not prove that: a leader
// that is not fenced acknowledges it too.
func (s *scene) hold(f fault) (othersServed bool) {
	switch {
	case s.err != nil:
	case f.refuses:
		s.wait(max(s.cfg.MaxOutage, s.holdTime))
	case f.outdates:
		othersServed = s.awaitOtherMachine(s.now() + 2*s.holdTime)
	case f.maxOutage > 0 && f.lasts:
		deadline := s.now() + f.maxOutage + leaseTime
		s.wait(s.holdTime)
		othersServed = s.awaitOtherMachine(deadline)
		s.explainOutage(s.awaitWrites(s.now(), max(deadline-s.now(), leaseTime)))
	case f.maxOutage > 0:
		s.explainOutage(s.awaitWrites(s.now()+leaseTime, f.maxOutage+leaseTime))
	case !f.planned:
		s.wait(s.holdTime)
	}
	for _, l := range s.loads {
		close(l.wake)
	}
	s.wait(warmUp)
	return othersServed
}

// explainOutage logs Cairn's view of the shards if writes have not resumed, while the fault still lasts. It is judge
// that decides whether the outage was too long.
func (s *scene) explainOutage(outage error) {
	unharmed := s.others(s.hit...)
	if outage == nil || s.cairn == nil || len(unharmed) == 0 {
		return
	}
	for id := range shard.ID(s.cfg.Shards) {
		view, err := s.cairn.describe(s.ctx, unharmed[0], id)
		s.log.Info("writes have not resumed", "shard", id, "view", view, "error", err)
	}
}

// awaitOtherMachine waits until a machine that the fault has not hit acknowledges a write to each shard. It reports
// false if the deadline passes first. That need not be wrong, because a leader may rightly outlast a fault.
func (s *scene) awaitOtherMachine(deadline time.Duration) bool {
	since := s.now()
	err := await(s.ctx, max(deadline-since, leaseTime), func(context.Context) error {
		if slices.ContainsFunc(s.loads, func(l *load) bool { return !l.hasWrittenElsewhere(since, s.hit) }) {
			return errors.New("no other machine serves")
		}
		return nil
	})
	return err == nil
}

// heal ends the fault, and waits for the recovery. It returns the new layouts, or the reason why there are none.
func (s *scene) heal(f fault) (_ []layout, down string) {
	for _, undo := range slices.Backward(s.undo) {
		s.must(undo())
	}
	if s.err != nil {
		return nil, ""
	}
	var err error
	if f.destroys { // a shard that refuses all requests for this long waits for an operator
		healed := s.now()
		_, err = s.awaitHealth(s.ctx, s.cfg.MaxOutage)
		if slices.ContainsFunc(s.loads, func(l *load) bool { return l.hasWrittenSince(healed) }) {
			err = nil
		}
	}
	if err == nil {
		_, err = s.awaitHealth(s.ctx, recoveryTimeout)
	}
	if err == nil {
		err = s.awaitWrites(s.now(), recoveryTimeout)
	}
	var layouts []layout
	if err == nil {
		layouts, err = s.awaitHealth(s.ctx, recoveryTimeout)
	}
	for _, m := range s.machines {
		m.diskFailed, m.storeDamaged, m.isNewNode = false, false, false
	}
	if err != nil {
		return nil, err.Error()
	}
	return layouts, ""
}

// measure reads what each shard has kept, and computes the figures. layouts is nil if the cluster is down.
func (s *scene) measure(result *Result, histories []history, layouts []layout) error {
	for i, h := range histories {
		id := shard.ID(i)
		var final []int64
		readAll := func(context.Context) (err error) {
			final, err = s.readAll(id, layouts)
			return err
		}
		if layouts == nil {
			if await(s.ctx, 0 /* timeout */, readAll) == nil { // otherwise, the shard refuses clients
				s.ledgers[id].measure(result, h, final)
			}
			continue
		}
		if err := await(s.ctx, recoveryTimeout, readAll); err != nil {
			return fmt.Errorf("read shard %d: %w", id, err)
		}
		s.ledgers[id].measure(result, h, final)
		compare := func(ctx context.Context) error { return s.compareCopies(ctx, id, layouts[id]) }
		if err := await(s.ctx, s.cfg.MaxOutage, compare); err != nil {
			s.problems = append(s.problems, err.Error())
		}
	}
	return nil
}

// readAll returns all numbers of a shard, from the first machine that serves them. It tries the leader first.
func (s *scene) readAll(id shard.ID, layouts []layout) (_ []int64, err error) {
	machines := s.databaseMachines()
	if layouts != nil {
		machines = slices.Insert(machines, 0, layouts[id].leader)
	}
	for _, m := range machines {
		client, failure := s.cfg.Dial(m.Machine, id)
		if failure != nil {
			return nil, failure
		}
		var all, page []int64
		for from := int64(0); from <= s.numbers.Load() && failure == nil; from += pageSize {
			ctx, cancel := context.WithTimeout(s.ctx, slowTimeout)
			page, failure = client.Read(ctx, from, from+pageSize)
			cancel()
			all = append(all, page...)
		}
		_ = client.Close() // no request is in progress
		if failure == nil {
			return all, nil
		}
		err = errors.Join(err, failure)
	}
	return nil, err
}

// compareCopies returns an error unless each follower has the same numbers as the leader.
func (s *scene) compareCopies(ctx context.Context, id shard.ID, l layout) error {
	if s.cfg.ReadCopy == nil {
		return nil
	}
	var want []int64
	for _, m := range slices.Concat([]*machine{l.leader}, l.followers) {
		got, err := s.cfg.ReadCopy(ctx, m.Machine, id)
		slices.Sort(got)
		switch {
		case err != nil:
			return fmt.Errorf("read the copy of shard %d on %s: %w", id, m.Name, err)
		case m == l.leader:
			want = got
		case !slices.Equal(got, want):
			return fmt.Errorf("the copy of shard %d on %s differs from the leader's: it has %d numbers, want %d",
				id, m.Name, len(got), len(want))
		}
	}
	return nil
}
