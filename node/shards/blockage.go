package shards

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// blockage watches a leader that is alive but serves no requests, and ends its epoch when leadership.Patience decides
// so. The storage, the stamper and the prober only report conditions. A leader that serves costs nothing.
type blockage struct {
	copy       *copyState
	successors *successors
	floor      *floorKeeper

	// copy.mu guards these fields.
	starting  bool           // a call of Lead is running
	queued    int64          // the number of that call among those of the storage
	watch     *watch         // nil unless the copy is blocked or starting
	successor base.ReplicaID // the copy for which the leader was deposed, or 0
	epochs    leadership.BlockedEpochs
}

// leadCalls counts the calls of Lead to one storage. After the failure of a node, thousands of them may be queued, and
// each one that returns is progress for those behind it.
type leadCalls struct{ started, returned atomic.Int64 }

// watch is one uninterrupted blockage. copy.mu guards its fields.
type watch struct {
	patience leadership.Patience
	facts    leadership.Facts // of the latest observation
	timer    *time.Timer      // calls review
}

// whileStarting runs a call of Lead. The copy counts as blocked meanwhile, so the call needs no time limit.
func (b *blockage) whileStarting(lead func() error) error {
	calls := &b.copy.group.leadCalls
	b.setStarting(true, calls.started.Add(1))
	err := lead()
	calls.returned.Add(1)
	b.setStarting(false, 0)
	return err
}

func (b *blockage) setStarting(starting bool, queued int64) {
	b.copy.mu.Lock()
	b.starting, b.queued = starting, queued
	b.end() // the patience with a start does not count for a later fault
	b.copy.mu.Unlock()
	b.update()
}

// update starts, continues or ends the watch. Call it after each change of the conditions of the copy or its storage.
func (b *blockage) update() {
	c := b.copy
	c.mu.Lock()
	_, blocked := b.present()
	if !blocked {
		b.end()
	}
	c.mu.Unlock()
	if !blocked {
		return
	}
	d := c.descriptor() // it may have to be read from the disk
	c.mu.Lock()
	defer c.mu.Unlock()
	state, blocked := b.present()
	own, mode := desc.ReplicaOn(d, c.host.node), desc.ModeOf(d)
	if !blocked || own == nil || mode == desc.ModeSelfElecting || mode == desc.ModeDataless {
		return
	}
	w := cmp.Or(b.watch, &watch{})
	w.facts = c.driver.facts(d, base.ReplicaID(own.ReplicaId), c.role)
	w.facts.BlockedEpochs = b.epochs.Before(d.ShardLeader.GetEpoch(), w.facts.Now)
	w.patience.Observe(w.facts, state)
	if b.watch == nil {
		b.watch = w
		w.timer = time.AfterFunc(w.untilReview(w.facts.Now), func() { c.host.spawn(func() { b.review(w) }) })
	}
}

// untilReview returns the time until the next call of review. A storage does not notify of progress, so review also
// reads the status before the deadline.
func (w *watch) untilReview(now base.Instant) time.Duration {
	return min(w.patience.Deadline().Sub(now), blockageInterval)
}

// present describes what blocks the copy, and reports whether it is a blocked leader. copy.mu is held.
func (b *blockage) present() (state leadership.Blockage, blocked bool) {
	c := b.copy
	if !c.role.leads || c.group == nil || !b.starting && c.serving.Load() == nil {
		return state, false
	}
	all := c.status.Conditions
	if !c.status.Guarantees.Volatile { // otherwise the server needs no disk to serve
		all = slices.Concat(all, agentwire.DecodeConditions(c.group.vitals.decisive()))
	}
	all = without(all, shard.Down)
	if all.Worst().Effect < shard.Blocked && !b.starting {
		return state, false
	}
	state = leadership.Blockage{Starting: b.starting, Progress: map[string]int64{}}
	state.Reason = cmp.Or(all.Reason(shard.Unfit), "it has not finished taking over")
	for _, condition := range all {
		if condition.Effect == shard.Blocked || b.starting {
			state.Busy = state.Busy || condition.Busy
			state.Hung = state.Hung || condition.Hung
			state.CutOff = state.CutOff || condition.Kind == cutOffKind
			state.Progress[condition.Kind] = condition.Done
		}
	}
	if b.starting { // the limit keeps later calls from excusing one that is stuck
		state.Progress["earlier calls"] = min(c.group.leadCalls.returned.Load(), b.queued)
	}
	for _, f := range c.status.Followers {
		if b.starting && !f.CaughtUp && f.BytesLeft > 0 { // Lead may wait for this follower
			state.Progress[fmt.Sprint("follower ", f.Replica)] = math.MaxInt64 - f.BytesLeft
		}
	}
	return state, true
}

// end ends the watch. copy.mu is held.
func (b *blockage) end() {
	if b.watch != nil {
		b.watch.timer.Stop()
		b.watch = nil
	}
}

// onLeadershipLost ends the watch, and forgets the successor. copy.mu is held.
func (b *blockage) onLeadershipLost() {
	b.end()
	b.starting, b.successor = false, 0
}

// review reads the status of a blocked leader, and decides about it if its patience has run out.
func (b *blockage) review(w *watch) {
	c := b.copy
	b.refresh()
	c.mu.Lock()
	d, due := w.facts.Descriptor, b.watch == w && w.facts.Now >= w.patience.Deadline()
	c.mu.Unlock()
	var others map[base.ReplicaID]leadership.Fitness
	if due {
		b.onPatienceExhausted(d.ShardLeader.GetEpoch())
		others = b.successors.checkFitness(c.host.ctx, d)
		b.refresh() // the leader may have recovered during the checks
	}
	var verdict leadership.Verdict
	c.mu.Lock()
	if due && b.watch == w {
		verdict = w.patience.Decide(w.facts, others)
	}
	if b.watch == w && !verdict.Depose {
		w.timer.Reset(w.untilReview(c.host.store.Now()))
	}
	c.mu.Unlock()
	if verdict.Depose {
		b.depose(w, verdict)
	}
}

// onPatienceExhausted records that the leader of an epoch, on any node, has been blocked beyond its patience.
func (b *blockage) onPatienceExhausted(epoch uint64) {
	b.copy.mu.Lock()
	defer b.copy.mu.Unlock()
	b.epochs.Record(epoch, b.copy.host.store.Now())
}

func (b *blockage) refresh() {
	_, _ = b.copy.group.monitor.read(b.copy.host.ctx, b.copy.shard) // a storage that does not answer shows no progress
	b.update()
}

// depose ends the epoch, unless the watch has ended.
func (b *blockage) depose(w *watch, verdict leadership.Verdict) {
	c := b.copy
	c.mu.Lock()
	current := b.watch == w
	if current {
		b.end()
		b.successor = verdict.Successor
	}
	c.mu.Unlock()
	if current {
		c.driver.giveUp(verdict.Reason, verdict.Rest)
	}
}

// holdsUpHandOver reports whether the leader is blocked, and so cannot hand over. Even the attempt would do harm,
// because it revokes the lease. A forced request ends the wait for that leader instead.
func (b *blockage) holdsUpHandOver(to base.ReplicaID, forced bool) bool {
	c := b.copy
	c.mu.Lock()
	w, explanation := b.watch, b.explain()
	var verdict leadership.Verdict
	if forced && explanation != "" && !w.facts.Descriptor.Shard.GetPaused() {
		verdict = leadership.Verdict{
			Depose:    true,
			Successor: to,
			Rest:      leadership.RestAfterDeposal(w.facts),
			Reason:    "a forced transfer has ended the epoch of a leader that served no requests",
		}
	}
	c.mu.Unlock()
	if verdict.Depose {
		b.depose(w, verdict)
	}
	return explanation != ""
}

// explain returns what Cairn waits for, or "" if the copy is not a blocked leader. copy.mu is held.
func (b *blockage) explain() string {
	if b.watch == nil {
		return ""
	}
	f := b.watch.facts
	f.Now = b.copy.host.store.Now()
	return b.watch.patience.Explain(f)
}

// warning tells an operator what Cairn waits for, what a failover would lose, and how to force one. It returns nil if
// the copy is not a blocked leader. copy.mu is held.
func (b *blockage) warning() *clusterpb.Warning {
	c := b.copy
	explanation := b.explain()
	if explanation == "" {
		return nil
	}
	f := b.watch.facts
	w := &clusterpb.Warning{Kind: base.WarningFailoverWaits, Subject: c.shardName.String(), Cause: explanation}
	to := likelySuccessor(f, &c.status)
	if to == nil {
		w.Next = "correct the fault, or restart the database. cairn shard show " + w.Subject + " describes the copies"
		return w
	}
	commands := []string{fmt.Sprintf("cairn shard transfer %s --to %s --force", w.Subject, base.NodeID(to.NodeId))}
	if f.Descriptor.Shard.GetPaused() {
		commands = slices.Insert(commands, 0, "cairn shard resume "+w.Subject)
	}
	loss := describeLoss(f.Descriptor, follower(&c.status, to))
	if position, isStale := b.floor.isStale(f, to); isStale {
		// The election would wait for this leader. So would cairn shard recover, while the leader's node runs.
		loss = "a failover would lose " + leadership.DescribeFloorLoss(f.Descriptor, position)
		commands = slices.Insert(commands, 0, "cairn policy set --keyspace "+c.groupName+" max_loss=unlimited")
	}
	w.Cause += "; " + loss
	w.Next = "to fail over now: " + strings.Join(commands, "; then ")
	return w
}

// likelySuccessor returns the other copy that may lead, and lacks the least data. It returns nil if none is up.
func likelySuccessor(f leadership.Facts, st *shard.Status) (best *metapb.Replica) {
	for _, r := range f.Descriptor.Replicas {
		id := base.ReplicaID(r.ReplicaId)
		if id == f.Replica || !desc.CanLead(f.Descriptor, r) || r.NeverLeads || slices.Contains(f.Down, id) {
			continue
		}
		if best == nil || follower(st, r).BytesLeft < follower(st, best).BytesLeft {
			best = r
		}
	}
	return best
}

func describeLoss(d *metapb.RangeDescriptor, successor shard.Follower) string {
	const sessions = "a failover would end the leader's sessions"
	if desc.ModeOf(d) != desc.ModeAsync {
		return sessions + ", and lose no acknowledged write"
	}
	return fmt.Sprintf("%s, and lose the writes that no other copy has received (%s when last measured)",
		sessions, base.FormatBytes(uint64(max(successor.BytesLeft, 0))))
}
