package shards

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// agent is the storage of a group in another process, which serves agentpb.Agent on a Unix socket (shard.Serve). It implements shard.Storage.
//
// The process cannot look at this node's leases, so it gets its rights to serve for a short time, again and again, and knows itself when that is over. Until
// then, the store keeps the promises behind the leases (store.Lease.Lend).
type agent struct {
	group   *Group
	client  agentpb.AgentClient
	conn    *grpc.ClientConn
	changed chan struct{} // capacity 1: a copy has started to serve

	mu   sync.Mutex
	lent map[shard.ID]right // of the present session
}

// right is the right of a copy to serve clients, as the agent knows it.
type right struct {
	epoch uint64
	lease store.Lease
	of    base.RangeID
}

// newAgent returns the agent of a group. It connects when it is used.
func newAgent(g *Group) (*agent, error) {
	retry := backoff.Config{BaseDelay: base.RetryMin, Multiplier: 2, Jitter: 0.2, MaxDelay: base.RetryMax}
	conn, err := grpc.NewClient("unix:"+g.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithIdleTimeout(0), grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Second}))
	if err != nil {
		return nil, fmt.Errorf("storage agent of %s: %w", g.Name, err)
	}
	return &agent{group: g, client: agentpb.NewAgentClient(conn), conn: conn, changed: make(chan struct{}, 1), lent: make(map[shard.ID]right)}, nil
}

// EndRights ends the rights that an earlier process of this node has lent to the agents. It returns at the latest when they have ended by themselves.
func EndRights(ctx context.Context, groups []Group) error {
	ctx, cancel := context.WithTimeout(ctx, maxLent)
	defer cancel()
	var all sync.WaitGroup
	var errs []error
	for i := range groups {
		if groups[i].Socket == "" {
			continue
		}
		a, err := newAgent(&groups[i])
		if err != nil {
			errs = append(errs, err)
			continue
		}
		all.Go(func() {
			_, _ = a.client.Detach(ctx, &agentpb.DetachRequest{}, grpc.WaitForReady(true)) // without an answer, the time has passed
			_ = a.conn.Close()                                                             // nothing is left to send
		})
	}
	all.Wait()
	return errors.Join(errs...)
}

// run keeps the agent attached until the node stops.
func (a *agent) run(s *Shards) {
	log := s.cfg.Logger.With("group", a.group.Name, "socket", a.group.Socket)
	for s.ctx.Err() == nil {
		session := uint64(store.Now())
		err := a.attach(s.ctx, s.cfg.Node, session)
		if err == nil {
			log.Info("storage agent attached")
			s.wakeGroup(a.group, false)
			err = a.serve(s, session)
			s.wakeGroup(a.group, true)
		}
		if s.ctx.Err() != nil {
			return
		}
		log.Warn("storage agent is not attached", "reason", status.Convert(err).Message())
		again := time.NewTimer(base.RetryMax)
		select {
		case <-again.C:
		case <-s.ctx.Done():
		}
		again.Stop()
	}
}

// attach waits until the agent runs, and attaches.
func (a *agent) attach(ctx context.Context, node base.NodeID, session uint64) error {
	sent := store.Now()
	resp, err := a.client.Attach(ctx, &agentpb.AttachRequest{NodeId: uint64(node), Session: session, Group: a.group.Name}, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	if at := base.Instant(resp.Now); at < sent || at > store.Now() {
		return fmt.Errorf("the agent's CLOCK_BOOTTIME is %s, this node's is %s: let both run in the same time namespace", time.Duration(at), time.Duration(store.Now()))
	}
	return nil
}

// serve lends the agent the leases of the copies that lead, until the agent does not answer any more.
func (a *agent) serve(s *Shards, session uint64) error {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	s.wg.Go(func() {
		a.conn.WaitForStateChange(ctx, connectivity.Ready)
		cancel()
	})
	s.wg.Go(func() { a.watch(ctx, s) })
	defer func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.conn.GetState() != connectivity.Ready { // the process has ended, and its rights with it
			for _, r := range a.lent {
				r.lease.Returned(r.of)
			}
		}
		clear(a.lent)
	}()
	renew := time.NewTicker(renewLent)
	defer renew.Stop()
	stopping := false
	for number := uint64(1); ; number++ {
		req := &agentpb.LendRequest{Session: session, Number: number}
		ended := a.lend(s, req)
		call, done := context.WithTimeout(ctx, agentTimeout)
		resp, err := a.client.Lend(call, req)
		done()
		if err != nil {
			return err
		}
		a.mu.Lock()
		for _, r := range ended {
			r.lease.Returned(r.of)
		}
		for _, l := range resp.Loads {
			if r, ok := a.lent[shard.ID(l.Shard)]; ok {
				r.lease.CountRequests(r.of, l.Requests)
			}
		}
		idle := len(a.lent) == 0
		a.mu.Unlock()
		if resp.Stopping && !stopping {
			stopping = true
			s.cfg.Logger.Info("the database is stopping; handing over its shards", "group", a.group.Name)
			s.wg.Go(func() { s.handOver(ctx, func() []*localCopy { return s.ofGroup(a.group) }) })
		}
		tick := renew.C
		if idle {
			tick = nil
		}
		select {
		case <-tick:
		case <-a.changed:
		case <-ctx.Done():
			return errors.New("the connection has ended")
		}
	}
}

// lend completes a request with the present rights. It returns those that have ended.
func (a *agent) lend(s *Shards, req *agentpb.LendRequest) (ended []right) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now := s.store.Now()
	until := now.Add(maxLent)
	rights := map[shard.ID]right{}
	for _, c := range s.ofGroup(a.group) {
		v := c.serving.Load()
		if v == nil {
			continue
		}
		// A lease that is about to end must not shorten the others.
		if l, ok := s.store.Lease(c.id); ok && l.Term() == v.term && l.Until() > now.Add(minLent) {
			rights[c.shard] = right{v.epoch, l, c.id}
			until = min(until, l.Until())
		}
	}
	for id, r := range rights {
		if !r.lease.Lend(r.of, until) {
			delete(rights, id)
		} else if a.lent[id].epoch != r.epoch {
			req.Changes = append(req.Changes, &agentpb.Right{Shard: uint32(id), Epoch: r.epoch})
		}
	}
	for id, r := range a.lent {
		if _, ok := rights[id]; !ok {
			req.Changes = append(req.Changes, &agentpb.Right{Shard: uint32(id)})
			ended = append(ended, r)
		}
	}
	a.lent = rights
	req.Until = uint64(store.Now() + until - s.store.Now()) // the store's clock may differ from the machine's
	return ended
}

// signal tells the agent soon what may serve.
func (a *agent) signal() {
	select {
	case a.changed <- struct{}{}:
	default:
	}
}

// Fence implements shard.Storage.
func (a *agent) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	resp, err := a.client.Fence(ctx, &agentpb.FenceRequest{Shard: uint32(id), Epoch: uint64(e)})
	return heldFromAgent(resp.GetHeld()), err
}

// Follow implements shard.Storage.
func (a *agent) Follow(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Follow(ctx, &agentpb.FollowRequest{Copy: copyToProto(&c)})
	return err
}

// Lead implements shard.Storage.
func (a *agent) Lead(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Lead(ctx, &agentpb.LeadRequest{Copy: copyToProto(&c)})
	return err
}

// Confirm implements shard.Storage.
func (a *agent) Confirm(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Confirm(ctx, &agentpb.ConfirmRequest{Copy: copyToProto(&c)})
	return err
}

// Yield implements shard.Storage. The copy has stopped, whatever was lent.
func (a *agent) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	resp, err := a.client.Yield(ctx, &agentpb.YieldRequest{Shard: uint32(id), Epoch: uint64(e), To: memberToProto(&to)})
	a.mu.Lock()
	defer a.mu.Unlock()
	if r, ok := a.lent[id]; ok && err == nil {
		r.lease.Returned(r.of)
	}
	delete(a.lent, id) // if the copy has to lead again, it needs a new right
	return shard.Position{Epoch: shard.Epoch(resp.GetPosition().GetEpoch()), Offset: resp.GetPosition().GetOffset()}, err
}

// Drop implements shard.Storage.
func (a *agent) Drop(ctx context.Context, id shard.ID) error {
	_, err := a.client.Drop(ctx, &agentpb.DropRequest{Shard: uint32(id)})
	return err
}

// Status implements shard.Storage.
func (a *agent) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	req := &agentpb.StatusRequest{}
	for _, id := range ids {
		req.Shards = append(req.Shards, uint32(id))
	}
	resp, err := a.client.Status(ctx, req)
	var out []shard.Status
	for _, c := range resp.GetCopies() {
		st := shard.Status{ID: shard.ID(c.Shard), Held: heldFromAgent(c.Held), Bytes: c.Bytes, Requests: c.Requests,
			CopyTime: time.Duration(c.CopyMicros) * time.Microsecond, Failure: c.Failure, SetAside: c.SetAside, Leader: c.Leader, Term: shard.Epoch(c.Term)}
		for _, f := range c.Followers {
			st.Followers = append(st.Followers, shard.Follower{Replica: f.Replica, CaughtUp: f.CaughtUp, BytesLeft: f.BytesLeft})
		}
		out = append(out, st)
	}
	return out, err
}

// Latency implements shard.Throttler.
func (a *agent) Latency(ctx context.Context) (time.Duration, error) {
	resp, err := a.client.Latency(ctx, &agentpb.LatencyRequest{})
	return time.Duration(resp.GetMicros()) * time.Microsecond, err
}

// LimitCopying implements shard.Throttler.
func (a *agent) LimitCopying(ctx context.Context, bytesPerSecond int64) error {
	_, err := a.client.LimitCopying(ctx, &agentpb.LimitCopyingRequest{BytesPerSecond: bytesPerSecond})
	return err
}

// watch passes on the agent's notifications until the session ends.
func (a *agent) watch(ctx context.Context, s *Shards) {
	stream, err := a.client.Watch(ctx, &agentpb.WatchRequest{})
	for err == nil {
		var resp *agentpb.WatchResponse
		resp, err = stream.Recv()
		for _, id := range resp.GetShards() {
			s.notify(a.group, shard.ID(id))
		}
	}
}

func heldFromAgent(h *agentpb.Held) shard.Held {
	at, heard := leadership.PositionOf(h.GetPosition()), leadership.PositionOf(h.GetHeard())
	return shard.Held{
		Position: shard.Position{Epoch: shard.Epoch(at.Epoch), Offset: at.Offset}, Whole: h.GetWhole(), Missing: h.GetMissing(),
		Heard: shard.Position{Epoch: shard.Epoch(heard.Epoch), Offset: heard.Offset}, History: h.GetHistory(),
	}
}

func memberToProto(m *shard.Member) *agentpb.Member {
	return &agentpb.Member{Replica: m.Replica, Node: m.Node, Endpoint: m.Endpoint, Voter: m.Voter, Joining: m.Joining, Leaving: m.Leaving}
}

func copyToProto(c *shard.Copy) *agentpb.Copy {
	out := &agentpb.Copy{
		Group: c.Group, Shard: uint32(c.ID), Replica: c.Replica, Epoch: uint64(c.Epoch), History: c.History, Leader: memberToProto(&c.Leader),
		Generation: c.Generation, Lost: c.Lost, Async: c.Async,
	}
	for i := range c.Members {
		out.Members = append(out.Members, memberToProto(&c.Members[i]))
	}
	return out
}
