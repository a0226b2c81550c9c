package store

import (
	"slices"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// applier evaluates the committed entries of one loop. Each pass puts everything queued into one batch and commits it
// without a sync: the log is already durable, and the batch contains the applied index. It then publishes the new state
// to readers, and reports to the waiters and the loop.
type applier struct {
	store   *Store
	mailbox *mailbox

	mu      sync.Mutex
	cond    sync.Cond
	queue   []raftgroup.Apply // bounded by Raft's limit for unapplied entries
	busy    bool
	stopped bool

	results   []apply.Result // one for each Apply of a pass; reused
	publisher publisher
	progress  progress
	watched   atomic.Int64 // number of watched ranges
}

func newApplier(s *Store, box *mailbox) *applier {
	a := &applier{store: s, mailbox: box}
	a.cond.L = &a.mu
	return a
}

func (a *applier) put(applies []raftgroup.Apply) {
	a.store.proposals.committed.Add(countEntries(applies))
	a.mu.Lock()
	a.queue = append(a.queue, applies...)
	a.mu.Unlock()
	a.cond.Broadcast()
}

// drain returns when all queued entries are applied, or the applier has stopped.
func (a *applier) drain() {
	a.mu.Lock()
	for (len(a.queue) > 0 || a.busy) && !a.stopped {
		a.cond.Wait()
	}
	a.mu.Unlock()
}

func (a *applier) stop() {
	a.mu.Lock()
	a.stopped = true
	a.mu.Unlock()
	a.cond.Broadcast()
}

// run is the applier's goroutine.
func (a *applier) run() {
	var spare []raftgroup.Apply
	for {
		a.mu.Lock()
		a.busy = false
		a.cond.Broadcast()
		for len(a.queue)+len(a.publisher.requests) == 0 && !a.stopped {
			a.cond.Wait()
		}
		if a.stopped {
			a.mu.Unlock()
			return
		}
		queue, requests := a.queue, a.publisher.requests
		a.queue, a.publisher.requests, a.busy = spare[:0], nil, true
		a.mu.Unlock()
		a.progress.begin()
		a.handleWatchRequests(requests)
		err := a.apply(queue)
		a.progress.end()
		if err != nil {
			a.store.fatal(err)
			a.stop()
			return
		}
		clear(queue)
		spare = queue
	}
}

// applyQueued applies everything that is queued. The simulator (Stepped) calls it in place of the goroutine.
func (a *applier) applyQueued() {
	a.mu.Lock()
	queue, requests := a.queue, a.publisher.requests
	a.queue, a.publisher.requests = nil, nil
	a.mu.Unlock()
	if a.stopped {
		return
	}
	a.handleWatchRequests(requests)
	if err := a.apply(queue); err != nil {
		a.store.fatal(err)
		a.stop()
	}
}

func (a *applier) apply(queue []raftgroup.Apply) error {
	if len(queue) == 0 {
		return nil
	}
	for len(a.results) < len(queue) {
		a.results = append(a.results, apply.Result{})
	}
	b := a.store.eng.NewIndexedBatch()
	defer b.Close()
	data := eval.NewApplier(b)
	defer data.Close() // must close before the batch; a failed read has already reported any error
	data.LimitResponses(int(a.store.cfg.Memory.ResponseBytes()))
	splitsOrMerges := false
	for i := range queue {
		r, err := a.replica(&queue[i], &a.results[i])
		switch {
		case err != nil:
			return err
		case r == nil:
			continue
		}
		a.enableEvents(queue[i].Range, r.machine)
		if err := r.machine.Apply(data, queue[i].Entries, a.store.node, &a.results[i]); err != nil {
			return err
		}
		assert.Debug(a.results[i].Applied.Range == queue[i].Range, "entries were applied to another range")
		splitsOrMerges = splitsOrMerges || len(a.results[i].Splits)+len(a.results[i].Merges) > 0
	}
	if err := data.Close(); err != nil {
		return err
	}
	began := a.store.Now()
	if err := a.commit(b, a.results[:len(queue)], splitsOrMerges); err != nil {
		return err
	}
	a.store.commits.Record(a.store.Now().Sub(began))
	if err := a.syncIfFewVoters(a.results[:len(queue)]); err != nil {
		return err
	}
	a.store.proposals.applied.Add(countEntries(queue))
	for i := range queue {
		if r := a.store.replica(queue[i].Range); r != nil {
			// A merge keeps the higher compaction mark, so one half may have versions to remove.
			if r.publish() || len(a.results[i].Merges) > 0 {
				a.store.compactor.signal()
			}
			a.store.bulk.track(queue[i].Range, r.view.Load())
			a.store.trackTxns(queue[i].Range, r.view.Load())
			if n := len(a.results[i].Outcomes); n > 0 {
				a.store.countApplied(queue[i].Range, r, queue[i].Entries, n)
			}
			result := &a.results[i]
			a.store.notifyApplied(Applied{queue[i].Range, result.Leases, result.LeasesMoved, result.IndexChanges})
			a.store.polls.resolveReady(a.store, queue[i].Range)
		}
	}
	a.publishEvents(queue, a.results)
	a.mailbox.put(func(ev *raftgroup.Events) {
		for i := range queue {
			ev.Applied = append(ev.Applied, a.results[i].Applied)
		}
	})
	for i := range queue {
		a.store.startSplitReplicas(queue[i].Range, a.results[i].Splits)
		a.store.destroyAllSubsumed(a.results[i].Merges)
	}
	for i := range queue {
		a.answer(queue[i].Range, a.results[i].Outcomes)
	}
	return nil
}

// syncIfFewVoters makes a pass durable if it has changed the replicas of a range that now has fewer than three voters.
// Otherwise a crash could undo the change on this node, after it has told the removed replica to destroy itself. The
// range would then need the vote of that replica, which never learned that the change is committed (see
// raftgroup.KnownCommit). If three voters remain, they form a majority without that replica.
func (a *applier) syncIfFewVoters(results []apply.Result) error {
	for i := range results {
		applied := &results[i].Applied
		if len(applied.Changes) == 0 || len(raftgroup.ConfState(applied.Descriptor).Voters) >= 3 {
			continue
		}
		wait, err := a.store.commitNoOpWrite()
		if err != nil {
			return err
		}
		return wait()
	}
	return nil
}

// answer passes outcomes to their waiters. A proposal that conflicts with a transaction's lock is parked until the lock
// is released (parked.go).
func (a *applier) answer(id base.RangeID, outcomes []apply.Outcome) {
	for _, o := range outcomes {
		assert.Debug(o.ID.Node == a.store.node, "the outcome of another node's proposal answers a local request")
		if locked, ok := o.Err.(*apply.Locked); !ok {
			a.store.waiters.resolve(o.ID.Seq, o.Response, o.Err)
		} else if w, ok := a.store.waiters.take(o.ID.Seq); ok {
			a.store.park(w, locked)
		}
	}
	a.store.unpark(id)
}

// replica returns the replica for an Apply, with its state machine loaded. It returns nil if the range was merged into
// its neighbor: then there is nothing left to apply to.
func (a *applier) replica(ap *raftgroup.Apply, result *apply.Result) (*replica, error) {
	r := a.store.replica(ap.Range)
	if r == nil {
		r = a.store.replicaAfterSplit(ap.Range)
	}
	if r != nil && r.machine == nil {
		if err := a.store.reload(ap.Range, r); err != nil {
			r = a.store.replicaAfterSplit(ap.Range)
			if r != nil {
				return nil, err
			}
			// The load failed because another loop's applier has merged the range meanwhile.
		}
	}
	if r != nil {
		return r, nil
	}
	if !a.store.isSubsumed(ap.Range) {
		return nil, &base.Corruption{Where: ap.Range.String(), Cause: errNoReplica}
	}
	*result = apply.Result{Applied: raftgroup.Applied{Range: ap.Range, Index: ap.Entries[len(ap.Entries)-1].GetIndex()}}
	result.Outcomes = a.refuseSubsumed(ap)
	return nil, nil
}

// refuseSubsumed returns errors for this node's commands in the unapplied entries of a range that has been merged away.
// These entries come after the range was frozen, so they have no effect on any replica. The applier has to answer them,
// because the loop fails only uncommitted proposals.
func (a *applier) refuseSubsumed(ap *raftgroup.Apply) (outcomes []apply.Outcome) {
	moved := &base.RangeMoved{Range: ap.Range, Absent: true}
	for _, e := range ap.Entries {
		if e.GetType() != raftpb.EntryNormal {
			continue
		}
		for _, c := range raftgroup.DecodeCommands(nil, e.GetData()) {
			if c.ID.Node == a.store.node {
				outcomes = append(outcomes, apply.Outcome{ID: c.ID, Err: moved})
			}
		}
	}
	return outcomes
}

// commit makes the results of a pass visible. In the same step, it publishes the replicas that splits have created, and
// hides the replicas that merges have subsumed.
func (a *applier) commit(b engine.Batch, results []apply.Result, splitsOrMerges bool) error {
	if !splitsOrMerges {
		assert.Debug(!slices.ContainsFunc(results, changesRanges), "a split or a merge is committed like a write")
		return b.CommitNoSync()
	}
	a.store.lifecycleMu.Lock()
	defer a.store.lifecycleMu.Unlock()
	created, err := a.store.initSplitReplicas(b, results)
	if err != nil {
		return err
	}
	if err := inheritUnconfirmed(b, results, created); err != nil {
		return err
	}
	// A compaction step must not span this change: it would apply old results to the new range.
	a.store.compactor.stepMu.Lock()
	defer a.store.compactor.stepMu.Unlock()
	if err := a.store.subsume(b, results); err != nil {
		return err
	}
	if err := b.CommitNoSync(); err != nil {
		return err
	}
	a.store.hideAllSubsumed(results)
	return a.store.publishSplitReplicas(created)
}
