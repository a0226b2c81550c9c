package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// agent is the node's client of a storage agent, and implements shard.Storage by calls over its Unix socket.
// docs/how-to/agents.md describes the protocol, and meta/shards/leadership decides what the agent may serve.
type agent struct {
	group   *Group
	lender  *store.Lender
	conn    *grpc.ClientConn
	client  agentpb.AgentClient
	session atomic.Pointer[session] // nil while detached
	flush   chan chan struct{}      // requests a call of Lend; the channel that is sent is closed after the answer

	supervises atomic.Bool // the agent of the latest session has agentwire.FeatureSupervise

	// configuring is a mutex that guards config and serializes the calls of Configure and Verify. It is a semaphore
	// because a wait for a sync.Mutex would stop the clock of testing/synctest.
	configuring *semaphore.Weighted
	config      *agentpb.Config // the settings from the last call of Configure
}

// session lasts from an Attach call until a Lend call or the Watch stream fails.
type session struct {
	id       uint64
	ctx      context.Context
	features []string // the optional features that the agent supports
}

// newAgent returns the agent of a group. The store must not have started.
func newAgent(g *Group, s *store.Store) (a *agent, err error) {
	a = &agent{
		group:       g,
		lender:      s.NewLender(g.Name),
		flush:       make(chan chan struct{}),
		configuring: semaphore.NewWeighted(1),
	}
	retry := backoff.Config{BaseDelay: base.RetryMin, Multiplier: 2, Jitter: 0.2, MaxDelay: base.RetryMax}
	a.conn, err = dial.Direct("unix:"+g.Socket,
		grpc.WithUnaryInterceptor(a.inSession),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(agentMessageBytes)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: leadership.LoanTimeout}))
	if err != nil {
		return nil, fmt.Errorf("storage agent of %s: %w", g.Name, err)
	}
	a.client = agentpb.NewAgentClient(a.conn)
	return a, nil
}

// awaitLend waits until a new call of Lend has returned, or ctx ends.
func (a *agent) awaitLend(ctx context.Context) {
	flushed := make(chan struct{})
	select {
	case a.flush <- flushed:
		<-flushed
	case <-ctx.Done():
	}
}

// run keeps the agent attached until the node stops.
func (a *agent) run(s *Shards) {
	defer a.conn.Close()
	silenceTimer := time.AfterFunc(leadership.LoanTimeout, func() {
		a.reportNotAttached(s, clusterpb.Kind_KIND_AGENT_DETACHED, noAnswer(leadership.LoanTimeout))
	})
	for refusal := ""; s.ctx.Err() == nil; {
		notBefore := time.After(base.RetryMax)
		next, err := a.attach(s)
		silenceTimer.Stop()
		if err == nil {
			refusal = ""
			a.reportNotAttached(s, clusterpb.Kind_KIND_AGENT_DETACHED, a.serve(s, next))
		} else if err.Error() != refusal {
			refusal = err.Error()
			a.reportNotAttached(s, clusterpb.Kind_KIND_REFUSED, err)
		}
		select {
		case <-notBefore:
		case <-s.ctx.Done():
		}
	}
	silenceTimer.Stop()
}

// attach waits until the agent answers, and checks that it is compatible.
func (a *agent) attach(s *Shards) (*session, error) {
	for state := a.conn.GetState(); state != connectivity.Ready && s.ctx.Err() == nil; state = a.conn.GetState() {
		a.conn.Connect() // connect first: the shorter Attach takes, the stricter the check of the agent's clock below
		a.conn.WaitForStateChange(s.ctx, state)
	}
	sent := uint64(store.Now())
	resp, err := a.client.Attach(s.ctx, &agentpb.AttachRequest{
		NodeId: uint64(s.cfg.Node), Session: sent, Group: a.group.Name, Versions: []uint32{agentwire.Version},
		Features: []string{
			agentwire.FeatureThrottle, agentwire.FeatureSupervise, agentwire.FeatureConfigure, agentwire.FeatureBackup,
			agentwire.FeatureInSync, agentwire.FeatureUpstream, agentwire.FeatureRecovery, agentwire.FeatureDataless,
			agentwire.FeatureReplace, agentwire.FeatureSplit,
		},
	})
	switch {
	case err != nil:
		return nil, err
	case resp.Version != agentwire.Version:
		return nil, fmt.Errorf("the agent chose protocol version %d, but this node supports %d",
			resp.Version, agentwire.Version)
	case resp.Now < sent || resp.Now > uint64(store.Now()):
		return nil, errors.New(
			"the agent's CLOCK_BOOTTIME differs from this node's: run both in the same time namespace")
	}
	return &session{id: sent, features: resp.Features}, nil
}

// serve runs a session, and returns the reason for its end. When the session ends, the agent's copies stop leading and
// need a new epoch, because the database may have restarted.
func (a *agent) serve(s *Shards, current *session) error {
	ctx, end := context.WithCancelCause(s.ctx)
	current.ctx = ctx
	a.supervises.Store(slices.Contains(current.features, agentwire.FeatureSupervise))
	s.applyFailoverAfter()
	s.forgetUnclaimed(a.group)
	a.lender.OnAttached()
	a.activateSession(s, current)
	s.monitors[a.group].agentIsNew.Store(true)
	s.cfg.Logger.Info("storage agent attached", "group", a.group.Name)
	s.cfg.Events.Record(&clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_AGENT_ATTACHED,
		Group:   a.group.Name,
		Message: a.group.Socket,
	})
	s.wakeGroup(a.group, false /* storageEnded */)
	s.wg.Go(func() { end(a.watch(current.outgoing(ctx), s)) })
	end(a.renew(ctx, s))
	a.session.Store(nil)
	a.lender.OnDetached()
	s.wakeGroup(a.group, true /* storageEnded */)
	return context.Cause(ctx)
}

// watch passes on the agent's notifications. It also notices a closed connection at once.
func (a *agent) watch(ctx context.Context, s *Shards) error {
	stream, err := a.client.Watch(ctx, &agentpb.WatchRequest{})
	for err == nil {
		var resp *agentpb.WatchResponse
		resp, err = stream.Recv()
		for _, id := range resp.GetShards() {
			s.notify(a.group, shard.ID(id))
		}
	}
	return err
}

// renew keeps the agent's loans of leases alive: it sends one Lend request after another, until a request fails.
func (a *agent) renew(ctx context.Context, s *Shards) error {
	var handedOver atomic.Bool
	handOver := sync.OnceFunc(func() {
		s.cfg.Logger.Info("the database is stopping; handing over its shards", "group", a.group.Name)
		s.wg.Go(func() {
			s.handOver(ctx, func() []*localCopy { return s.copiesOfGroup(a.group) })
			handedOver.Store(true)
		})
	})
	var flushed chan struct{}
	for {
		req, renewIn := a.lender.Next()
		req.HandedOver = handedOver.Load()
		renew := time.After(renewIn)
		stopping, err := a.lend(ctx, s, req)
		if flushed != nil {
			close(flushed)
			flushed = nil
		}
		if err != nil {
			return err
		}
		if stopping {
			handOver()
		}
		select {
		case <-renew:
		case <-a.lender.Due():
		case flushed = <-a.flush:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// lend sends one request of the lender, and counts the client requests that the agent reports in its answer. The result
// stopping reports that the database is shutting down.
func (a *agent) lend(ctx context.Context, s *Shards, req *agentpb.LendRequest) (stopping bool, err error) {
	failoverAfter := s.failoverAfter(a.group)
	req.FailoverAfter = uint64(failoverAfter)
	ctx, cancel := context.WithTimeout(ctx, leadership.LoanTimeout+failoverAfter)
	defer cancel()
	// Convert the deadline from the store's clock to the time since boot, which the agent uses. A pause between the two
	// readings only shortens the loan.
	sinceBoot := store.Now()
	remaining := base.Instant(req.Until) - s.store.Now()
	req.Until = uint64(max(0, sinceBoot+remaining))
	resp, err := a.client.Lend(ctx, req)
	if deadline, _ := ctx.Deadline(); err != nil && time.Until(deadline) <= 0 {
		return false, noAnswer(leadership.LoanTimeout + failoverAfter)
	} else if err != nil {
		return false, err
	}
	a.lender.OnAnswered()
	for _, load := range resp.Loads {
		if c := s.owner(shardName{a.group.Name, shard.ID(load.Shard)}); c != nil {
			if l, ok := s.store.Lease(c.id); ok {
				l.CountRequests(c.id, load.Requests)
			}
		}
	}
	return resp.Stopping, nil
}

// reportNotAttached records why the agent is not attached.
func (a *agent) reportNotAttached(s *Shards, kind clusterpb.Kind, err error) {
	if s.ctx.Err() == nil {
		s.cfg.Logger.Warn("storage agent is not attached",
			"group", a.group.Name, "socket", a.group.Socket, "reason", reasonOf(err))
		s.cfg.Events.Record(&clusterpb.Event{
			Kind:    kind,
			Group:   a.group.Name,
			Message: a.group.Socket + ": " + reasonOf(err),
		})
	}
}
