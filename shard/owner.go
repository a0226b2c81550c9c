package shard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// owner is the Storage that Owner returns. It need not remember epochs across a restart, because it acknowledges
// nothing: the lease alone keeps two owners apart.
type owner struct {
	run func(context.Context, Ownership) error

	mu       sync.Mutex
	shards   map[ID]*ownedShard
	calls    map[ID]*call // the calls that have not returned
	watching bool         // watch is running
}

// ownedShard is a shard that this process owns, or could own.
type ownedShard struct {
	copy      Copy  // of the latest Follow, Lead or Confirm
	epoch     Epoch // the highest accepted epoch
	called    Epoch // the epoch of the latest call
	load      atomic.Uint64
	failure   string // why the copy is Down
	rest      time.Duration
	restUntil time.Time // until then the process refuses the shard, because of restCause
	restCause error
}

// call is one call of the function.
type call struct {
	Ownership
	shard       *ownedShard
	cancel      context.CancelFunc
	returned    chan struct{}
	heldAt      time.Time // when the lease was last seen
	cancelledAt time.Time
	overdue     bool // it was cancelled more than returnTimeout ago
	// failureOnReturn is set if the call was cancelled, but nothing else will end its epoch.
	failureOnReturn string

	reportedLoad uint64
	reportedAt   time.Time
}

const returnedLate = "the owner's function has returned too late for a hand-over"

var (
	errOverdue  = errors.New("the owner's function has not returned, although its context has ended")
	errReturned = errors.New("the owner's function returned before its context ended")
)

// Owner returns the storage of a service that has no data, and only needs each shard to have one owner. Use each result
// for one group.
//
// Cairn calls run in a new goroutine whenever this process becomes the owner of a shard. The function should work until
// its context ends, and then return promptly. A process never has two calls for the same shard.
//
// In a planned hand-over, the next owner starts after run has returned. If run ignores its context, the shard stays
// where it is, and Cairn reports the reason. A failover cannot wait for run, so call [Ownership.Wait] before each piece
// of work, and pass [Ownership.Epoch] to other systems.
//
// In a partitioned group, a split or a merge ends the calls for the old shards like a hand-over. Each new shard then
// gets a call with its [Ownership.Span].
//
// If run returns early or panics, Cairn records the reason as an event and chooses another owner. This process then
// refuses the shard for half a second, and for up to a minute after repeated failures. The stack of a panic goes to the
// default logger of package slog.
func Owner(run func(ctx context.Context, o Ownership) error) Storage {
	return &owner{run: run, shards: map[ID]*ownedShard{}, calls: map[ID]*call{}}
}

// Supports implements Capable.
func (*owner) Supports(c Capability) bool { return c == Dataless }

// Fence implements Storage. It fails if this process should not become the owner.
func (o *owner) Fence(ctx context.Context, id ID, e Epoch) (Held, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s, err := o.accept(ctx, id, e)
	if err != nil {
		return Held{}, err
	}
	if c := o.calls[id]; c != nil && c.Epoch < e {
		return Held{}, errOverdue
	}
	return Held{Whole: true}, s.resting()
}

// Follow implements Storage.
func (o *owner) Follow(ctx context.Context, c Copy) error { return o.Confirm(ctx, c) }

// Confirm implements Storage.
func (o *owner) Confirm(ctx context.Context, c Copy) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	s, err := o.accept(ctx, c.ID, c.Epoch)
	if err == nil {
		s.copy = c
	}
	return err
}

// Lead implements Storage. It calls the function at most once per epoch.
func (o *owner) Lead(ctx context.Context, c Copy) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	s, err := o.accept(ctx, c.ID, c.Epoch)
	if err != nil {
		return err
	}
	s.copy = c
	switch running := o.calls[c.ID]; {
	case running != nil && running.Epoch == c.Epoch: // Yield has failed: keep the shard until the function returns
		if running.ctx.Err() != nil && running.failureOnReturn == "" { // Yield has not noticed its cancellation yet
			running.failureOnReturn = returnedLate
		}
		return nil
	case running != nil:
		return errOverdue
	case s.called == c.Epoch:
		return errors.New("the owner's function has returned")
	}
	o.start(s)
	return nil
}

// Yield implements Storage.
func (o *owner) Yield(ctx context.Context, id ID, _ Epoch, _ Member) (Position, error) {
	return Position{}, o.stop(ctx, id)
}

// Drop implements Storage.
func (o *owner) Drop(ctx context.Context, id ID) error {
	if err := o.stop(ctx, id); err != nil {
		return err
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.shards, id)
	return nil
}

// Status implements Storage.
func (o *owner) Status(_ context.Context, ids ...ID) (all []Status, _ error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(ids) == 0 {
		ids = slices.Sorted(maps.Keys(o.shards))
	}
	for _, id := range ids {
		all = append(all, o.status(id))
	}
	return all, nil
}

func (o *owner) status(id ID) Status {
	st, s, c := Status{ID: id, Held: Held{Whole: true}}, o.shards[id], o.calls[id]
	if s == nil {
		return st
	}
	st.Span, st.Usage.Requests, st.Conditions = s.copy.Keys.Span, s.load.Load(), Failed(s.failure)
	obstacle := s.resting()
	if c != nil && c.overdue {
		obstacle = errOverdue
	}
	if obstacle != nil {
		st.Conditions = st.Conditions.With("owner-unavailable", Unfit, obstacle.Error())
	}
	for _, m := range s.copy.Members {
		if s.called == s.epoch && m.Replica != s.copy.Replica {
			st.Followers = append(st.Followers, Follower{Replica: m.Replica, CaughtUp: true})
		}
	}
	return st
}

// resting returns the function's last failure for as long as the process refuses the shard.
func (s *ownedShard) resting() error {
	if time.Now().Before(s.restUntil) {
		return s.restCause
	}
	return nil
}

// accept raises the epoch of a shard, and cancels the call of an earlier epoch. o.mu is held.
func (o *owner) accept(ctx context.Context, id ID, e Epoch) (*ownedShard, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if o.shards[id] == nil {
		o.shards[id] = &ownedShard{}
	}
	s := o.shards[id]
	if e < s.epoch {
		return nil, fmt.Errorf("epoch %d is over: the present one is %d", e, s.epoch)
	}
	if e > s.epoch {
		s.epoch, s.failure = e, ""
		if c := o.calls[id]; c != nil {
			c.end()
		}
	}
	return s, nil
}

// start begins the call for the shard's epoch. o.mu is held.
func (o *owner) start(s *ownedShard) {
	ctx, cancel := context.WithCancel(context.Background())
	c := &call{
		Ownership: Ownership{
			ID:       s.copy.ID,
			Epoch:    s.epoch,
			Span:     s.copy.Keys.Span,
			ctx:      ctx,
			hasLease: s.copy.HasLease,
			load:     &s.load,
		},
		shard:    s,
		cancel:   cancel,
		returned: make(chan struct{}),
		heldAt:   time.Now().Add(firstLeaseTimeout),
	}
	s.called, o.calls[c.ID] = c.Epoch, c
	go o.invoke(c)
	if !o.watching {
		o.watching = true
		go o.watch()
	}
}

// invoke waits for the lease, and calls the function.
func (o *owner) invoke(c *call) {
	began, cause := time.Now(), errReturned
	defer func() {
		if p := recover(); p != nil {
			cause = fmt.Errorf("the owner's function panicked: %v", p)
			slog.Error("the owner's function panicked", "shard", c.ID, "panic", p, "stack", string(debug.Stack()))
		}
		o.onReturned(c, cause, time.Since(began))
	}()
	if c.Wait(c.ctx) != nil {
		return
	}
	if err := o.run(c.ctx, c.Ownership); err != nil {
		cause = fmt.Errorf("the owner's function failed: %w", err)
	}
}

// onReturned ends the epoch of a call, unless a hand-over or a later epoch has ended it.
func (o *owner) onReturned(c *call, cause error, lasted time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	s := c.shard
	if lasted >= maxRest {
		s.rest = 0
	}
	switch {
	case c.ctx.Err() == nil:
		s.rest = min(max(2*s.rest, minRest), maxRest)
		s.failure, s.restCause, s.restUntil = cause.Error(), cause, time.Now().Add(s.rest)
		time.AfterFunc(s.rest, s.copy.Notify)
	case s.epoch == c.Epoch:
		s.failure = c.failureOnReturn
	}
	c.cancel()
	delete(o.calls, c.ID)
	close(c.returned)
	s.copy.Notify()
}

// stop cancels the call for a shard, if there is one, and waits until it returns.
func (o *owner) stop(ctx context.Context, id ID) error {
	o.mu.Lock()
	c := o.calls[id]
	if c == nil || ctx.Err() != nil {
		o.mu.Unlock()
		return ctx.Err()
	}
	c.failureOnReturn = ""
	c.end()
	o.mu.Unlock()
	select {
	case <-c.returned:
		return nil
	case <-ctx.Done():
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	c.failureOnReturn = returnedLate
	return errOverdue
}

// end cancels the call. owner.mu is held.
func (c *call) end() {
	if c.ctx.Err() == nil {
		c.cancelledAt = time.Now()
		c.cancel()
	}
}

// watch checks all calls regularly, for as long as there are any.
func (o *owner) watch() {
	tick := time.NewTicker(watchInterval)
	defer tick.Stop()
	for watching := true; watching; {
		<-tick.C
		o.mu.Lock()
		for _, c := range o.calls {
			c.check(time.Now())
		}
		watching = len(o.calls) > 0
		o.watching = watching
		o.mu.Unlock()
	}
}

// check reports the load of a call, and a function that does not return. It also cancels the call just before the other
// nodes stop waiting for a lost lease, because a process that is cut off never hears of its successor. owner.mu is
// held.
func (c *call) check(now time.Time) {
	switch local := &c.shard.copy; {
	case c.ctx.Err() != nil:
		if !c.overdue && now.Sub(c.cancelledAt) >= returnTimeout {
			c.overdue = true
			local.Notify()
		}
	case c.hasLease():
		c.heldAt = now
		if load := c.load.Load(); load != c.reportedLoad && now.Sub(c.reportedAt) >= loadInterval {
			c.reportedLoad, c.reportedAt = load, now
			local.Notify()
		}
	case now.Sub(c.heldAt)+watchInterval >= local.FailoverAfter():
		c.failureOnReturn = "the owner has lost its lease"
		c.end()
	}
}
