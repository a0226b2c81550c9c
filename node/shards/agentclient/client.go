// Package agentclient lets a node use a storage in another process as if it were a shard.Storage in its own.
//
// A Client keeps a session with the storage agent, lends it the leases of the shards that it may serve, and gives it
// its settings again after a restart. Package shard/agent is the other end of the connection.
package agentclient

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
	"google.golang.org/grpc/codes"
)

// Config configures a Client.
type Config struct {
	Node      base.NodeID
	ClusterID uint64
	// IsRestored reports whether the cluster is known to come from a snapshot. It may block for a few seconds.
	IsRestored func(context.Context) bool
	Group      string       // the name of the shard group
	Socket     string       // the path of the agent's Unix socket
	Store      *store.Store // lends the leases of its ranges
	Routes     RouteSource  // must not be nil if the agent has the feature "routes"
	Events     *events.Log  // nil: events are discarded
	Logger     *slog.Logger // must not be nil
}

// Copies is the node's side of the copies that an agent stores. Only HandOver may block.
type Copies interface {
	// OnAttaching is called when an agent has answered, before it gets any call of the new session.
	OnAttaching()
	// OnAttached is called when the Client starts to pass calls to the agent.
	OnAttached()
	// OnDetached is called when the session has ended. The database may have forgotten what it was told.
	OnDetached()
	// Notify is called when the status of a copy has changed.
	Notify(shard.ID)
	// CountRequests adds requests of the database's clients to the load of a shard.
	CountRequests(id shard.ID, requests uint64)
	// HandOver moves the leaders away, because the database is shutting down. It returns when the database may stop.
	HandOver(context.Context)
	// FailoverAfter returns the policy failover_after that is in force for the group.
	FailoverAfter() time.Duration
}

// Client is the node's client of a storage agent, and implements shard.Storage by calls over its Unix socket.
// docs/how-to/agents.md describes the protocol, and meta/shards/leadership decides what the agent may serve.
type Client struct {
	cfg     Config
	lender  *store.Lender
	conn    *grpc.ClientConn
	client  agentpb.AgentClient
	session atomic.Pointer[session] // nil while detached
	flush   chan chan struct{}      // requests a call of Lend; the channel that is sent is closed after the answer
	wg      sync.WaitGroup          // the goroutines for which Run waits

	leastFailoverAfter atomic.Int64           // see LeastFailoverAfter
	refusal            atomic.Pointer[string] // see Refusal

	// configuring is a mutex that guards config and serializes the calls of Configure and Verify. It is a semaphore
	// because a wait for a sync.Mutex would stop the clock of testing/synctest.
	configuring *semaphore.Weighted
	config      *agentpb.Config // the settings from the last call of Configure
}

// session lasts from an Attach call until a Lend call or the Watch stream fails.
type session struct {
	id          uint64
	ctx         context.Context
	features    []string // the optional features that the agent supports
	description shard.Description
}

// New returns the client of a group's agent. Run attaches it. The store must not have started.
func New(cfg Config) (a *Client, err error) {
	a = &Client{
		cfg:         cfg,
		lender:      cfg.Store.NewLender(cfg.Group),
		flush:       make(chan chan struct{}),
		configuring: semaphore.NewWeighted(1),
	}
	retry := backoff.Config{BaseDelay: base.RetryMin, Multiplier: 2, Jitter: 0.2, MaxDelay: base.RetryMax}
	a.conn, err = dial.Direct("unix:"+cfg.Socket,
		grpc.WithUnaryInterceptor(a.inSession),
		grpc.WithStaticStreamWindowSize(agentwire.WindowBytes), grpc.WithStaticConnWindowSize(agentwire.WindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytes)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: leadership.LoanTimeout}))
	if err != nil {
		return nil, fmt.Errorf("storage agent of %s: %w", cfg.Group, err)
	}
	a.client = agentpb.NewAgentClient(a.conn)
	return a, nil
}

// Attached reports whether the agent has a session now.
func (a *Client) Attached() bool { return a.session.Load() != nil }

// Refusal returns why the agent and the node have refused each other at the latest attempt to attach, or "".
func (a *Client) Refusal() string {
	if reason := a.refusal.Load(); reason != nil {
		return *reason
	}
	return ""
}

// LeastFailoverAfter returns shard.Description.FailoverAfter of the latest session, even if that session has ended.
func (a *Client) LeastFailoverAfter() time.Duration {
	return time.Duration(a.leastFailoverAfter.Load())
}

// Lender returns the lender through which the node grants and revokes the agent's rights to serve.
func (a *Client) Lender() *store.Lender { return a.lender }

// AwaitLend waits until a new call of Lend has returned, or ctx ends.
func (a *Client) AwaitLend(ctx context.Context) {
	flushed := make(chan struct{})
	select {
	case a.flush <- flushed:
		<-flushed
	case <-ctx.Done():
	}
}

// Run keeps the agent attached until ctx ends. It returns when all its calls of copies have returned.
func (a *Client) Run(ctx context.Context, copies Copies) {
	defer a.wg.Wait()
	defer a.conn.Close()
	silenceTimer := time.AfterFunc(leadership.LoanTimeout, func() {
		a.reportNotAttached(ctx, clusterpb.Kind_KIND_AGENT_DETACHED, noAnswer(leadership.LoanTimeout))
	})
	wasAttached := false
	for ctx.Err() == nil {
		notBefore := time.After(base.RetryMax)
		next, err := a.attach(ctx, false /* restored */)
		silenceTimer.Stop()
		// Read `sys` only after a refusal, because an agent must be able to attach while `sys` has no quorum.
		if status.Code(err) == codes.PermissionDenied && a.cfg.IsRestored(ctx) {
			next, err = a.attach(ctx, true /* restored */)
		}
		// Just after a session, the connection can still look ready although the agent is gone. That is no refusal.
		isGone := wasAttached && status.Code(err) == codes.Unavailable
		wasAttached = err == nil
		if err == nil {
			a.refusal.Store(nil)
			a.reportNotAttached(ctx, clusterpb.Kind_KIND_AGENT_DETACHED, a.serve(ctx, copies, next))
		} else if reason := status.Convert(err).Message(); !isGone && reason != a.Refusal() {
			a.refusal.Store(&reason)
			a.reportNotAttached(ctx, clusterpb.Kind_KIND_REFUSED, err)
		}
		select {
		case <-notBefore:
		case <-ctx.Done():
		}
	}
	silenceTimer.Stop()
}

// attach waits until the agent answers, and checks that it is compatible.
func (a *Client) attach(ctx context.Context, restored bool) (*session, error) {
	for state := a.conn.GetState(); state != connectivity.Ready && ctx.Err() == nil; state = a.conn.GetState() {
		// An agent that has refused the node is gone.
		a.refusal.Store(nil)
		a.conn.Connect() // connect first: the shorter Attach takes, the stricter the check of the agent's clock below
		a.conn.WaitForStateChange(ctx, state)
	}
	sent := uint64(store.Now())
	resp, err := a.client.Attach(ctx, &agentpb.AttachRequest{
		NodeId: uint64(a.cfg.Node), Session: sent, Group: a.cfg.Group, Versions: []uint32{agentwire.Version},
		ClusterId: a.cfg.ClusterID, Restored: restored,
		Features: []string{
			agentwire.FeatureThrottle, agentwire.FeatureSupervise, agentwire.FeatureConfigure, agentwire.FeatureBackup,
			agentwire.FeatureInSync, agentwire.FeatureUpstream, agentwire.FeatureRecovery, agentwire.FeatureDataless,
			agentwire.FeatureReplace, agentwire.FeatureSplit, agentwire.FeatureStamp, agentwire.FeatureKeep,
			agentwire.FeatureSalvage, agentwire.FeatureCredentials, agentwire.FeatureDeclare, agentwire.FeatureDrill,
			agentwire.FeatureVitals, agentwire.FeatureCheck, agentwire.FeatureDescribe, agentwire.FeatureRaft,
			agentwire.FeatureRoutes,
		},
	})
	switch {
	case status.Code(err) == codes.Unimplemented:
		return nil, fmt.Errorf("%s: stop the agent, and start one that was built for Cairn %s",
			status.Convert(err).Message(), base.Release)
	case err != nil:
		return nil, err
	case resp.Version != agentwire.Version:
		return nil, fmt.Errorf("the agent chose protocol version %d, but this node supports %d",
			resp.Version, agentwire.Version)
	case resp.Now < sent || resp.Now > uint64(store.Now()):
		return nil, errors.New(
			"the agent's CLOCK_BOOTTIME differs from this node's: run both in the same time namespace")
	}
	return &session{id: sent, features: resp.Features, description: agentwire.DecodeDescription(resp.Description)}, nil
}

// serve runs a session, and returns the reason for its end. When the session ends, the agent's copies stop leading and
// need a new epoch, because the database may have restarted.
func (a *Client) serve(ctx context.Context, copies Copies, current *session) error {
	assert.Debug(!a.Attached(), "an agent has two sessions")
	ctx, end := context.WithCancelCause(ctx)
	current.ctx = ctx
	a.leastFailoverAfter.Store(int64(current.description.FailoverAfter))
	copies.OnAttaching()
	a.lender.OnAttached()
	a.activateSession(current)
	a.cfg.Logger.Info("storage agent attached", "group", a.cfg.Group)
	a.cfg.Events.Record(&clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_AGENT_ATTACHED,
		Group:   a.cfg.Group,
		Message: a.cfg.Socket,
	})
	copies.OnAttached()
	a.wg.Go(func() { end(a.watch(current.outgoing(ctx), copies)) })
	if slices.Contains(current.features, agentwire.FeatureRoutes) {
		a.wg.Go(func() { a.relayRoutes(current.outgoing(ctx)) })
	}
	end(a.renew(ctx, copies))
	a.session.Store(nil)
	a.lender.OnDetached()
	copies.OnDetached()
	return context.Cause(ctx)
}

// watch passes on the agent's notifications. It also notices a closed connection at once.
func (a *Client) watch(ctx context.Context, copies Copies) error {
	stream, err := a.client.Watch(ctx, &agentpb.WatchRequest{})
	for err == nil {
		var resp *agentpb.WatchResponse
		resp, err = stream.Recv()
		for _, id := range resp.GetShards() {
			copies.Notify(shard.ID(id))
		}
	}
	return err
}

// renew keeps the agent's loans of leases alive: it sends one Lend request after another, until a request fails.
func (a *Client) renew(ctx context.Context, copies Copies) error {
	var handedOver atomic.Bool
	handOver := sync.OnceFunc(func() {
		a.cfg.Logger.Info("the database is stopping; handing over its shards", "group", a.cfg.Group)
		a.wg.Go(func() {
			copies.HandOver(ctx)
			handedOver.Store(true)
		})
	})
	var flushed chan struct{}
	for {
		req, renewIn := a.lender.Next()
		req.HandedOver = handedOver.Load()
		renew := time.After(renewIn)
		stopping, err := a.lend(ctx, copies, req)
		if flushed != nil {
			close(flushed)
			flushed = nil
		}
		if err != nil {
			return err
		}
		assert.Debug(flushed == nil, "AwaitLend still waits although Lend has returned")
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
func (a *Client) lend(ctx context.Context, copies Copies, req *agentpb.LendRequest) (stopping bool, err error) {
	failoverAfter := copies.FailoverAfter()
	req.FailoverAfter = uint64(failoverAfter)
	ctx, cancel := context.WithTimeout(ctx, leadership.LoanTimeout+failoverAfter)
	defer cancel()
	// Convert the deadline from the store's clock to the time since boot, which the agent uses. A pause between the two
	// readings only shortens the loan.
	sinceBoot := store.Now()
	remaining := base.Instant(req.Until) - a.cfg.Store.Now()
	assert.Debug(time.Duration(remaining) <= leadership.MaxLoan, "a loan is longer than a restarted node waits for")
	req.Until = uint64(max(0, sinceBoot+remaining))
	resp, err := a.client.Lend(ctx, req)
	if deadline, _ := ctx.Deadline(); err != nil && time.Until(deadline) <= 0 {
		return false, noAnswer(leadership.LoanTimeout + failoverAfter)
	} else if err != nil {
		return false, err
	}
	a.lender.OnAnswered()
	for _, load := range resp.Loads {
		copies.CountRequests(shard.ID(load.Shard), load.Requests)
	}
	return resp.Stopping, nil
}

// reportNotAttached records why the agent is not attached.
func (a *Client) reportNotAttached(ctx context.Context, kind clusterpb.Kind, err error) {
	if ctx.Err() == nil {
		a.cfg.Logger.Warn("storage agent is not attached",
			"group", a.cfg.Group, "socket", a.cfg.Socket, "reason", reasonOf(err))
		a.cfg.Events.Record(&clusterpb.Event{
			Kind:    kind,
			Group:   a.cfg.Group,
			Message: a.cfg.Socket + ": " + reasonOf(err),
		})
	}
}

func noAnswer(limit time.Duration) error { return fmt.Errorf("no answer within %s", limit) }

// reasonOf returns the text of an error without its gRPC status code.
func reasonOf(err error) string { return status.Convert(err).Message() }
