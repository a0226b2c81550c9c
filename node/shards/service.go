package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// service is the storage of a dataless group whose owner is a separate process that calls Own in a loop. It is a
// shard.Owner whose function stands in for that process: the function returns when the process has released the shard.
//
// The process borrows the leases as a storage agent does (meta/shards/leadership), but with the directions reversed.
// Each response is a request of the lender, and the next request is the answer to it.
type service struct {
	shard.Storage
	shard.Splitter
	host     *host
	registry *registry
	group    *localGroup
	lender   *store.Lender
	changed  chan struct{} // capacity 1: ends the wait of a request

	mu      sync.Mutex
	session *serviceSession // nil while no process is attached
}

// serviceSession lasts until the process stops, abandons a request, or stays silent for too long.
type serviceSession struct {
	ctx     context.Context
	end     context.CancelCauseFunc
	silence *time.Timer
	cursor  uint64 // expected in the next request; 0 during a request
	renewAt time.Time
	tasks   map[uint32]*task
	leased  map[uint32]uint64 // epochs by shard

	stopping   bool
	handedOver atomic.Bool // the remaining shards have no successor
}

// task is the work of the process on one shard at one epoch.
type task struct {
	shard.Ownership
	ctx         context.Context
	rangeID     base.RangeID
	announced   bool       // a response has listed the shard
	withdrawnAt time.Time  // when a response first omitted the shard
	released    chan error // capacity 1
}

var (
	errNoService       = errors.New("the service is not connected to this node")
	errServiceStopping = errors.New("the service is stopping")
	errServiceClosed   = errors.New("the service has closed its connection")
	errServiceSilent   = errors.New("the service has stopped calling its node")
	errSessionEnded    = &base.Refused{
		For:     base.RefusedState,
		Reason:  "the session has ended",
		Instead: "end all work, and start again with cursor 0",
	}
	errSessionTaken = &base.Refused{
		For:     base.RefusedState,
		Reason:  "another process owns this node's shards of the group",
		Instead: "run one process per node; if the other one has ended, try again in a few seconds",
	}
)

// newService returns the service of a group. The store must not have started.
func newService(h *host, reg *registry, g *localGroup) *service {
	v := &service{host: h, registry: reg, group: g, lender: h.store.NewLender(g.Name), changed: make(chan struct{}, 1)}
	v.Storage = shard.Owner(v.runTask)
	v.Splitter = v.Storage.(shard.Splitter)
	return v
}

// Supports implements shard.Capable.
func (v *service) Supports(c shard.Capability) bool { return shard.Supports(v.Storage, c) }

// Fence implements shard.Storage.
func (v *service) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	held, err := v.Storage.Fence(ctx, id, e)
	return held, cmp.Or(v.unavailable(), err)
}

// unavailable returns the reason why the service takes no more shards, or nil.
func (v *service) unavailable() error {
	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case v.session == nil:
		return errNoService
	case v.session.stopping:
		return errServiceStopping
	}
	return nil
}

// runTask lends a shard to the process, and returns when the process has released it, or its session has ended.
func (v *service) runTask(ctx context.Context, o shard.Ownership) error {
	c := v.registry.owner(shardName{v.group.Name, o.ID})
	right := c.serving.Load()
	if right == nil || right.epoch != uint64(o.Epoch) { // the epoch is already ending
		<-ctx.Done()
		return nil
	}
	t := &task{Ownership: o, ctx: ctx, rangeID: c.id, released: make(chan error, 1)}
	v.mu.Lock()
	if v.session == nil {
		t.released <- errNoService
	} else {
		v.session.tasks[uint32(o.ID)] = t
		v.lender.Grant(c.id, leadership.Right{Shard: uint32(o.ID), Epoch: right.epoch, Term: right.term})
	}
	v.mu.Unlock()
	defer context.AfterFunc(ctx, func() { signal(v.changed) })()
	return <-t.released
}

func (v *service) poll(ctx context.Context, req *clusterpb.OwnRequest) (*clusterpb.OwnResponse, error) {
	arrived := v.host.store.Now()
	session, wait, err := v.receive(req)
	if err != nil {
		return nil, err
	}
	select {
	case <-time.After(wait):
	case <-v.changed:
	case <-v.lender.Due():
	case <-ctx.Done():
		session.end(errServiceClosed)
	}
	return v.respond(session, arrived)
}

// receive applies a request, and returns how long its response may wait.
func (v *service) receive(req *clusterpb.OwnRequest) (_ *serviceSession, wait time.Duration, _ error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	switch {
	case req.Cursor == 0 && v.session != nil:
		return nil, 0, errSessionTaken
	case req.Cursor == 0:
		v.attach()
	case v.session == nil || req.Cursor != v.session.cursor:
		return nil, 0, errSessionEnded
	default:
		v.lender.OnAnswered()
	}
	session := v.session
	session.cursor, wait = 0, time.Until(session.renewAt)
	session.silence.Reset(leadership.LoanTimeout + v.host.failoverAfter(v.group))
	for id, t := range session.tasks {
		t.AddLoad(min(req.Load[id], maxServiceLoad))
		if t.announced && req.Running[id] != uint64(t.Epoch) {
			v.release(t, req.Failures[id])
		} else if !t.withdrawnAt.IsZero() {
			// The next owner waits for a release, which only the next request can bring.
			wait = min(wait, time.Since(t.withdrawnAt)/2)
		}
	}
	if req.Stopping && !session.stopping {
		session.stopping = true
		go func() {
			drain(session.ctx, processDrainTimeout, func() []*localCopy { return v.registry.ofGroup(v.group) })
			session.handedOver.Store(true)
			signal(v.changed)
		}()
	}
	return session, wait, nil
}

// respond returns the shards that the process owns now. The lease counts from the arrival of the request. The process
// counts it from an earlier moment, when it sent the request, so no delay or pause can extend the lease.
func (v *service) respond(session *serviceSession, arrived base.Instant) (*clusterpb.OwnResponse, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if session.ctx.Err() != nil {
		return nil, errSessionEnded
	}
	assert.Debug(session == v.session, "a service gets the response of a session that was replaced")
	assert.Debug(session.cursor == 0, "a request of a service gets two responses")
	resp := &clusterpb.OwnResponse{Owned: map[uint32]uint64{}, Spans: map[uint32]*clusterpb.OwnedSpan{}}
	handedOver := session.handedOver.Load()
	for id, t := range session.tasks {
		switch {
		case t.ctx.Err() == nil && !handedOver:
			resp.Owned[id], t.announced = uint64(t.Epoch), true
			if v.group.Partition != shard.Modulo {
				resp.Spans[id] = &clusterpb.OwnedSpan{Start: []byte(t.Span.Start), End: []byte(t.Span.End)}
			}
		case !t.announced:
			v.release(t, "" /* failure */)
		case t.withdrawnAt.IsZero():
			t.withdrawnAt = time.Now()
			v.lender.Revoke(t.rangeID)
		}
	}
	if handedOver && len(session.tasks) == 0 {
		session.end(errServiceStopping)
		return resp, nil
	}
	loan, renewIn := v.lender.Next()
	for _, right := range loan.Changes {
		session.leased[right.Shard] = right.Epoch
		if right.Epoch == 0 {
			delete(session.leased, right.Shard)
		}
	}
	session.cursor, session.renewAt = store.RandomID(), time.Now().Add(renewIn)
	resp.Cursor, resp.Leased = session.cursor, maps.Clone(session.leased)
	resp.LeaseMicros = leaseMicros(base.Instant(loan.Until).Sub(arrived))
	return resp, nil
}

// release ends a task that the process does not run. v.mu is held.
func (v *service) release(t *task, failure string) {
	assert.Debug(v.session.tasks[uint32(t.ID)] == t && len(t.released) == 0, "a task is released twice")
	v.lender.Revoke(t.rangeID)
	delete(v.session.tasks, uint32(t.ID))
	t.released <- fmt.Errorf("%.*s", maxServiceFailure, cmp.Or(failure, "the service has released the shard"))
}

// attach starts a session. v.mu is held.
func (v *service) attach() {
	assert.Debug(v.session == nil, "a service has two sessions")
	session := &serviceSession{tasks: map[uint32]*task{}, leased: map[uint32]uint64{}}
	session.ctx, session.end = context.WithCancelCause(v.host.ctx)
	session.silence = time.AfterFunc(leadership.LoanTimeout, func() { session.end(errServiceSilent) })
	context.AfterFunc(session.ctx, v.detach)
	v.session = session
	v.lender.OnAttached()
	v.record(clusterpb.Kind_KIND_AGENT_ATTACHED, "the service has connected")
}

// detach cleans up after the session has ended. The process may only be paused, so the lender keeps other nodes from
// taking over until the last lease has expired.
func (v *service) detach() {
	v.mu.Lock()
	defer v.mu.Unlock()
	cause := context.Cause(v.session.ctx)
	assert.Debug(cause != nil, "a session is detached before it has ended")
	v.session.silence.Stop()
	v.lender.OnDetached()
	for _, t := range v.session.tasks {
		assert.Debug(len(t.released) == 0, "a released task remains in its session")
		t.released <- cause
	}
	v.session = nil
	if v.host.ctx.Err() == nil {
		v.record(clusterpb.Kind_KIND_AGENT_DETACHED, cause.Error())
	}
}

func (v *service) record(kind clusterpb.Kind, message string) {
	v.host.logger.Info("session of a service changed", "group", v.group.Name, "reason", message)
	v.host.events.Record(&clusterpb.Event{Kind: kind, Group: v.group.Name, Message: message})
}

// leaseMicros converts the duration of a lease. It never returns a longer one.
func leaseMicros(d time.Duration) uint32 {
	return uint32(min(max(d.Microseconds(), 0), math.MaxUint32))
}
