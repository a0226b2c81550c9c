package shards

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/shards/agentclient"
	"github.com/cairndb/cairn/shard"
)

// conditions combines what the storage reports about one copy with what the node has found out about it, and passes
// changes to the journal that the schedulers read. It leaves out what applies to the whole storage (see vitals.go), so
// the copies of a dead database cause no entries. A healthy copy costs nothing.
type conditions struct {
	copy *copyState

	// copy.mu guards these fields.
	current   []*metapb.Condition // those that can affect a decision; replaced, and never modified
	progress  progress
	unhealthy bool   // the copy is in the list of its group
	polling   bool   // a call of poll is scheduled
	lost      string // why the copy is a member of a shard.Raft that cannot continue under its ID, or ""

	checked   shard.Conditions // what the latest Check has found, beyond the conditions of the status
	checkedAt time.Time
}

// The values of conditions.lost.
const (
	lostMember       = "the member has lost its log, and needs a leader to join again"
	rolledBackMember = leadership.RolledBack + ", so the member has stopped, and needs a leader to join again"
)

// update brings the conditions up to date. Only a new kind or effect, or progress that stops or resumes, reaches the
// journal. copy.mu is held.
func (cs *conditions) update() {
	c := cs.copy
	refusal := cs.refusal()
	previous := cs.current
	cs.current = decisive(cs.collect(refusal))
	cs.progress.mark(cs.current, time.Now())
	if c.group != nil {
		cs.setUnhealthy(c.isUnhealthy(cs.current))
	}
	same := func(a, b *metapb.Condition) bool {
		return a.Kind == b.Kind && a.Effect == b.Effect && a.Progressing == b.Progressing
	}
	if !slices.EqualFunc(previous, cs.current, same) {
		c.host.observer.OnConditionsChanged(c.id, cs.current)
	}
	// A storage does not notify of progress, and no event ends a refusal or a finding of Check.
	if !cs.polling && (refusal != "" || len(cs.checked) > 0 || slices.ContainsFunc(cs.current, isWork)) {
		cs.polling = true
		time.AfterFunc(vitalsInterval, func() { c.host.spawn(cs.poll) })
	}
}

// setLost records why the copy's member is lost, or "". It reports whether that is new. copy.mu is held.
func (cs *conditions) setLost(reason string) (changed bool) {
	if reason == cs.lost {
		return false
	}
	cs.lost = reason
	cs.update()
	return true
}

// setUnhealthy changes the group's list only if the copy's health has changed. So the copy of a dropped group does not
// remove the entry of its namesake. copy.mu is held.
func (cs *conditions) setUnhealthy(unhealthy bool) {
	if unhealthy != cs.unhealthy {
		cs.unhealthy = unhealthy
		cs.copy.group.unhealthy.set(cs.copy.shard, unhealthy)
	}
}

// collect returns the storage's conditions of the copy, and the node's. copy.mu is held.
func (cs *conditions) collect(refusal string) shard.Conditions {
	c := cs.copy
	if c.removed || c.retired {
		cs.checked = nil
		return nil
	}
	all := append(slices.Clip(c.status.Conditions), cs.checked...)
	if refusal != "" {
		all = append(slices.Clip(all), shard.Condition{
			Kind:   "refused",
			Text:   "the storage keeps failing: " + refusal,
			Effect: shard.Down,
		})
	}
	if cs.lost != "" { // without a leader, nothing else shows that the copy does not work
		all = append(slices.Clip(all), shard.Condition{
			Kind:   "lost",
			Text:   cs.lost,
			Effect: shard.Down,
		})
	}
	if c.rolledBack.Load() {
		all = append(slices.Clip(all), shard.Condition{
			Kind:   "rolled-back",
			Text:   leadership.RolledBack,
			Effect: shard.Unfit,
		})
	}
	return all
}

// refusal returns the reason why the copy keeps failing to start, or keeps failing after it has started, or "".
// copy.mu is held.
func (cs *conditions) refusal() string {
	c := cs.copy
	if c.removed || c.retired || errors.Is(c.failures.cause, agentclient.ErrDetached) {
		return ""
	}
	if !c.started && c.failures.persist() { // a call that hangs fails too rarely for failures.refusal
		return reasonOf(c.failures.cause)
	}
	return c.failures.refusal(c.started)
}

func (cs *conditions) poll() {
	c := cs.copy
	cs.recheckIfDue()
	if c.group != nil {
		c.group.monitor.notify(c.shard)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	cs.polling = false
	cs.update()
}

// check calls the storage's Check. What it finds remains a condition of the copy until a later Check passes, so that
// the status and the planner know why hand-overs fail. An error is not kept, because the storage may be restarting.
func (cs *conditions) check(ctx context.Context) (shard.Conditions, error) {
	c := cs.copy
	checker, ok := c.group.database().(shard.Checker)
	if !ok {
		return nil, nil
	}
	found, err := checker.Check(ctx, c.shard)
	c.mu.Lock()
	defer c.mu.Unlock()
	cs.checked, cs.checkedAt = nil, time.Now()
	for _, f := range found {
		isInStatus := slices.ContainsFunc(c.status.Conditions, func(s shard.Condition) bool { return s.Kind == f.Kind })
		if err == nil && f.Effect > shard.Notice && !f.IsWork() && !isInStatus {
			cs.checked = append(cs.checked, f)
		}
	}
	cs.update()
	return found, err
}

// recheckIfDue repeats a Check that has found a fault.
func (cs *conditions) recheckIfDue() {
	c := cs.copy
	c.mu.Lock()
	due := len(cs.checked) > 0 && time.Since(cs.checkedAt) >= recheckInterval
	c.mu.Unlock()
	if due {
		ctx, cancel := context.WithTimeout(c.host.ctx, checkTimeout)
		defer cancel()
		_, _ = cs.check(ctx) // check records the result
	}
}

// latest returns the conditions that can affect a decision. The caller must not modify them.
func (cs *conditions) latest() []*metapb.Condition {
	cs.copy.mu.Lock()
	defer cs.copy.mu.Unlock()
	return cs.current
}

// effect returns the worst effect of the conditions of the copy and its storage, right after a successful Fence. That
// call has ended the effect Down, and may have ended other conditions, so effect reads the status again if there is
// any.
func (cs *conditions) effect(ctx context.Context) (worst metapb.Effect) {
	c := cs.copy
	hasFault := func(c *metapb.Condition) bool {
		return c.Effect != metapb.Effect_EFFECT_UNSPECIFIED && c.Effect != metapb.Effect_EFFECT_DOWN
	}
	if slices.ContainsFunc(cs.latest(), hasFault) {
		ctx, cancel := context.WithTimeout(ctx, effectTimeout)
		defer cancel()
		_, _ = c.group.monitor.read(ctx, c.shard) // without an answer, the known conditions count
	}
	for _, condition := range slices.Concat(cs.latest(), c.group.vitals.decisive()) {
		if hasFault(condition) {
			worst = max(worst, condition.Effect)
		}
	}
	return worst
}

// decisive encodes those conditions that can affect a decision, because they have an effect or describe work.
func decisive(all shard.Conditions) []*metapb.Condition {
	return slices.DeleteFunc(agentwire.EncodeConditions(all), isMereNotice)
}

func isWork(c *metapb.Condition) bool { return c.Done > 0 || c.Total > 0 }

func isMereNotice(c *metapb.Condition) bool {
	return c.Effect == metapb.Effect_EFFECT_UNSPECIFIED && !isWork(c)
}
