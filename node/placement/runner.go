package placement

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/router"
)

// runner runs the scheduler of one index range. One goroutine feeds and steps it, and a limited number of others send
// its requests. All of them end when this node loses leadership of the index range.
type runner struct {
	placement *Placement
	index     *index
	scheduler *scheduler.Scheduler

	wake   chan struct{} // capacity 1
	ctx    context.Context
	cancel context.CancelFunc
	ended  chan struct{}

	// The numbers of pending decisions and of blocked goals after the scheduler's last step, for Counts.
	pending, blocked atomic.Int64

	mu              sync.Mutex
	descriptor      *metapb.RangeDescriptor // the descriptor of the index range
	nodesChanged    bool                    // node records have changed
	sysStateChanged bool                    // policies or operations have changed
	calls           []func(*scheduler.Scheduler)

	queue      actionQueue  // waiting to be sent; owned by run
	inFlight   int          // owned by run
	nodesSetAt base.Instant // last call of SetNodes; owned by run
}

func newRunner(p *Placement, descriptor *metapb.RangeDescriptor, cfg scheduler.Config) *runner {
	assert.Debug(cfg.Index == base.KeyspaceRoot || cfg.Index == base.KeyspaceMeta,
		"a scheduler starts for a range that is not part of the index")
	ctx, cancel := context.WithCancel(p.ctx)
	r := &runner{
		placement: p, scheduler: scheduler.New(cfg), descriptor: descriptor, nodesChanged: true, sysStateChanged: true,
		wake: make(chan struct{}, 1), ctx: ctx, cancel: cancel, ended: make(chan struct{}),
	}
	r.index = newIndex(base.RangeID(descriptor.RangeId), func() { signal(r.wake) })
	return r
}

// stop stops the runner and waits for it.
func (r *runner) stop() {
	r.cancel()
	<-r.ended
}

// update calls f under the lock, and wakes the runner so that it sees the change.
func (r *runner) update(f func(*runner)) {
	r.mu.Lock()
	f(r)
	r.mu.Unlock()
	signal(r.wake)
}

// setDescriptor sets the index range's descriptor. If its span has changed, the index is read again.
func (r *runner) setDescriptor(descriptor *metapb.RangeDescriptor) {
	spanChanged := false
	r.update(func(r *runner) {
		spanChanged = !desc.SameSpan(r.descriptor, descriptor)
		r.descriptor = descriptor
	})
	if spanChanged {
		r.index.invalidate()
	}
}

// call calls f with the scheduler, on its goroutine, and waits. It returns false if the runner or ctx ended first.
func (r *runner) call(ctx context.Context, f func(*scheduler.Scheduler)) bool {
	done := make(chan struct{})
	r.update(func(r *runner) { r.calls = append(r.calls, func(s *scheduler.Scheduler) { f(s); close(done) }) })
	select {
	case <-done:
		return true
	case <-r.ended:
	case <-ctx.Done():
	}
	return false
}

func (r *runner) run() {
	defer close(r.ended)
	log := r.placement.cfg.Logger.With("index", r.index.id)
	log.Info("scheduler started")
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-r.ctx.Done():
			log.Info("scheduler stopped")
			r.awaitInFlight()
			return
		case <-r.wake:
		case <-timer.C:
		}
		if err := r.refresh(); err != nil {
			log.Error("cannot read the index; trying again", "error", err)
			timer.Reset(base.ReconcileInterval)
			continue
		}
		now := r.placement.store.Now()
		actions, events := r.scheduler.Step(now)
		if pass := r.scheduler.TakePass(); pass != nil {
			r.placement.recordPass(pass)
		}
		for i := range events {
			r.log(&events[i])
			r.recordEvent(&events[i])
		}
		r.pending.Store(int64(r.scheduler.Size()))
		r.blocked.Store(int64(len(r.scheduler.Withheld())))
		r.queue.push(actions)
		r.send()
		if next := r.scheduler.Wake(); next == base.Never {
			timer.Stop()
		} else {
			timer.Reset(max(0, next.Sub(r.placement.store.Now())))
		}
	}
}

// refresh passes all changes to the scheduler.
func (r *runner) refresh() error {
	r.mu.Lock()
	descriptor, nodes, storedChanged, calls := r.descriptor, r.nodesChanged, r.sysStateChanged, r.calls
	r.nodesChanged, r.sysStateChanged, r.calls = false, false, nil
	r.mu.Unlock()
	r.scheduler.SetWallClock(r.placement.cfg.UnixMicros())
	if storedChanged {
		r.placement.mu.Lock()
		stored := r.placement.sysState
		r.placement.mu.Unlock()
		r.scheduler.SetPolicies(stored.policies)
		r.scheduler.SetOperations(stored.operations)
	}
	// Node health is also refreshed periodically: its changes are not signaled, and the load changes all the time.
	if now := r.placement.store.Now(); nodes || now.Sub(r.nodesSetAt) >= liveness.HeartbeatInterval {
		r.nodesSetAt = now
		r.placement.members.WantAllHealth(base.HeartbeatTimeout) // blocks only in a scheduler's first step
		health, _, _ := r.placement.members.Health()
		r.scheduler.SetNodes(r.placement.members.Nodes(), health)
	}
	if base.KeyspaceID(descriptor.KeyspaceId) == base.KeyspaceRoot {
		r.scheduler.Update(descriptor) // no index lists the root range
	}
	err := r.index.update(r.placement.store, r.scheduler)
	for _, f := range calls {
		f(r.scheduler)
	}
	return err
}

// send starts queued actions, up to the limit of concurrent ones.
func (r *runner) send() {
	assert.Debug(r.inFlight <= change.MaxSchedulerRequests, "a scheduler has too many requests in flight")
	for r.queue.len() > 0 && r.inFlight < change.MaxSchedulerRequests {
		r.inFlight++
		go r.carryOut(r.queue.pop())
	}
}

// awaitInFlight waits for the actions in flight, which end with the context.
func (r *runner) awaitInFlight() {
	for r.inFlight > 0 {
		<-r.wake
		r.mu.Lock()
		calls := r.calls
		r.calls = nil
		r.mu.Unlock()
		for _, f := range calls {
			f(r.scheduler)
		}
	}
}

// carryOut sends one request and passes the response to the scheduler.
func (r *runner) carryOut(a scheduler.Action) {
	if a.Source != 0 {
		r.refreshNeeds(a)
	}
	ctx, cancel := context.WithTimeout(r.ctx, change.SchedulerRequestTimeout)
	defer cancel()
	now := r.placement.store.Now
	var respond func(*scheduler.Scheduler)
	switch {
	case a.Reserve != nil:
		resp, err := nodepb.NewSchedulerClient(r.placement.router.Conn(a.Node)).Reserve(ctx, a.Reserve)
		respond = func(s *scheduler.Scheduler) { s.OnReserved(a.Range, a.Node, a.Seq, resp, err, now()) }
		if a.Reserve.Release {
			respond = func(*scheduler.Scheduler) {}
		}
	case a.Assign != nil:
		resp, leader, err := r.assign(ctx, a.Descriptor, a.Assign)
		respond = func(s *scheduler.Scheduler) { s.OnAssigned(a.Range, a.Seq, leader, resp, err, now()) }
	case a.Rebuild != nil:
		respond = r.rebuild(a)
	case a.Report != nil:
		resp, err := r.report(ctx, a.Node, a.Report)
		respond = func(s *scheduler.Scheduler) { s.OnReport(a.Node, resp, err, now()) }
	}
	assert.Debug(respond != nil, "an action of the scheduler has no request")
	r.update(func(r *runner) {
		r.calls = append(r.calls, func(s *scheduler.Scheduler) {
			assert.Debug(r.inFlight > 0, "a request of the scheduler ends twice")
			r.inFlight--
			respond(s)
		})
	})
}

// refreshNeeds puts the present needs of a shard into a reservation. Those of the reports are seconds old, and a quick
// copy is complete before the first renewal. They remain if the leader does not answer, because a repair must not
// depend on that: the renewals ask again, and the new copy has no source meanwhile.
func (r *runner) refreshNeeds(a scheduler.Action) {
	for use, bytes := range r.placement.shards.ReadNeeds(r.ctx, a.Descriptor, a.Source) {
		if a.Reserve.Needs == nil {
			a.Reserve.Needs = map[string]int64{}
		}
		a.Reserve.Needs[use] = max(a.Reserve.Needs[use], bytes) // a storage that is starting may report too little
	}
}

// rebuild sends the order to rebuild a copy, and returns the function that passes the answer to the scheduler.
func (r *runner) rebuild(a scheduler.Action) func(*scheduler.Scheduler) {
	ctx, cancel := context.WithTimeout(r.ctx, rebuildTimeout)
	defer cancel()
	id := a.Seq ^ uint64(r.placement.cfg.Node)<<48 // the schedulers of two nodes may use the same sequence number
	done, err := r.placement.shards.OrderRebuild(ctx, a.Descriptor, a.Node, id, a.Rebuild.Reason)
	refused := ""
	if err != nil {
		refused = err.Error()
	}
	return func(s *scheduler.Scheduler) { s.OnRebuilt(a.Range, a.Seq, done, refused, r.placement.store.Now()) }
}

// assign gives an assignment to the leader of a range, or renews it. It returns the progress, and the node that leads
// the range.
func (r *runner) assign(
	ctx context.Context, d *metapb.RangeDescriptor, a *kvpb.Assignment,
) (resp *kvpb.AssignResponse, leader base.NodeID, err error) {
	r.placement.router.Learn(d) // the descriptor comes from the index, and is current
	keyspace := base.KeyspaceID(d.KeyspaceId)
	err = r.placement.router.OnLeader(ctx, keyspace, d.Start, func(ctx context.Context, l router.Leader) (err error) {
		leader = l.Node
		if l.Range.RangeId != d.RangeId {
			resp = &kvpb.AssignResponse{
				Refused:     "the range was merged into " + base.RangeID(l.Range.RangeId).String(),
				Descriptor_: l.Range,
			}
			return nil
		}
		resp, err = nodepb.NewRangesClient(l.Conn).Assign(ctx, &nodepb.AssignRequest{
			RangeId:    d.RangeId,
			Assignment: a,
		})
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	return resp, leader, nil
}

// report requests a node's report, page by page, until ctx ends. If a later page fails, it returns the pages so far,
// and the next request continues after them.
func (r *runner) report(
	ctx context.Context, node base.NodeID, req *kvpb.ReportRequest,
) (*kvpb.ReportResponse, error) {
	client := nodepb.NewRangesClient(r.placement.router.Conn(node))
	whole, err := client.Report(ctx, req)
	for err == nil && whole.More {
		page, err := client.Report(ctx, &kvpb.ReportRequest{
			After:       whole.Version,
			Incarnation: whole.Incarnation,
			KeyspaceId:  req.KeyspaceId,
		})
		switch {
		case err != nil:
			return whole, nil
		case page.All: // the node restarted, or has truncated its journal, and sends a full report
			whole = page
		default:
			mergePage(whole, page)
		}
	}
	return whole, err
}

// mergePage appends the next page to a report. It removes the ranges that the node has stopped leading since the
// earlier pages.
func mergePage(whole, page *kvpb.ReportResponse) {
	ended := make(map[uint64]bool, len(page.Ended))
	for _, id := range page.Ended {
		ended[id] = true
	}
	whole.Ranges = slices.DeleteFunc(whole.Ranges, func(x *kvpb.RangeReport) bool {
		return ended[x.Descriptor_.GetRangeId()]
	})
	whole.Ranges, whole.Ended = append(whole.Ranges, page.Ranges...), append(whole.Ended, page.Ended...)
	whole.Version, whole.More = page.Version, page.More
}
