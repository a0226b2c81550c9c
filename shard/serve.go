package shard

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
)

// Serve lets the Cairn node of this machine manage the copies of s through a Unix socket, for a database that does not run the node in its own process. Start
// that node with
//
//	cairn start --agent group=orders,socket=/run/orders.sock,endpoint=10.0.0.1:7500 ...
//
// When ctx ends, Serve waits until the node has handed over what s leads, for 10 seconds at most, and returns. No copy leads afterwards. The database survives a
// restart of the node, and the other way round: either way other nodes lead meanwhile.
func Serve(ctx context.Context, socket string, s Storage) error {
	if conn, err := net.DialTimeout("unix", socket, time.Second); err == nil {
		_ = conn.Close() // it was only a question
		return fmt.Errorf("%s: another process serves this socket", socket)
	}
	if err := os.Remove(socket); err != nil && !errors.Is(err, fs.ErrNotExist) { // left by a process that was killed
		return err
	}
	l, err := net.Listen("unix", socket)
	if err != nil {
		return err
	}
	if err := os.Chmod(socket, 0o600); err != nil {
		return errors.Join(err, l.Close())
	}
	a := &agent{storage: s, leads: make(map[ID]*right), idle: make(chan struct{}, 1), notices: newNotices()}
	server := grpc.NewServer()
	agentpb.RegisterAgentServer(server, a)
	ended := make(chan error, 1)
	go func() { ended <- server.Serve(l) }()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
	}
	limit, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	a.stop(limit)
	server.Stop()
	return <-ended
}

// agent serves the storage of this process. The copies that lead may serve until the time that the node has lent them.
type agent struct {
	agentpb.UnimplementedAgentServer
	storage Storage
	notices *notices
	until   atomic.Uint64 // CLOCK_BOOTTIME
	idle    chan struct{} // capacity 1: no copy leads any more

	mu              sync.Mutex
	node            uint64 // 0: none has attached
	session, number uint64
	leads           map[ID]*right
	stopping        bool
}

// right is the right of a copy to serve clients at an epoch.
type right struct {
	epoch    Epoch
	lent     atomic.Bool
	requests atomic.Uint64
}

// now returns the time of the clock that all processes of this machine share. It includes the time during which the machine was suspended.
func now() uint64 {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
		panic("this machine has no CLOCK_BOOTTIME: " + err.Error())
	}
	return uint64(ts.Nano())
}

// holds reports whether the copy may serve clients now.
func (a *agent) holds(r *right) bool {
	until := a.until.Load() // before r.lent, which ends before other rights are extended
	if !r.lent.Load() || now() >= until {
		return false
	}
	r.requests.Add(1)
	return true
}

// stop asks the node to hand over what this process leads, and waits for it until ctx ends.
func (a *agent) stop(ctx context.Context) {
	a.mu.Lock()
	a.stopping = true
	leads := a.serving()
	a.mu.Unlock()
	if leads {
		select {
		case <-a.idle:
		case <-ctx.Done():
		}
	}
	a.endRights()
}

// serving reports whether any copy may serve. The caller holds mu.
func (a *agent) serving() bool {
	for _, r := range a.leads {
		if r.lent.Load() {
			return true
		}
	}
	return false
}

func (a *agent) endRights() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for id, r := range a.leads {
		r.lent.Store(false)
		delete(a.leads, id)
	}
	a.session, a.number = 0, 0
}

// Attach implements agentpb.AgentServer.
func (a *agent) Attach(_ context.Context, req *agentpb.AttachRequest) (*agentpb.AttachResponse, error) {
	a.mu.Lock()
	other := a.node
	if other == 0 {
		a.node = req.NodeId
	}
	a.mu.Unlock()
	if other != 0 && other != req.NodeId {
		return nil, status.Errorf(codes.PermissionDenied, "the storage belongs to node %d: give node %d a storage and a socket of its own", other, req.NodeId)
	}
	a.endRights()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.session = req.Session
	return &agentpb.AttachResponse{Now: now()}, nil
}

// Detach implements agentpb.AgentServer.
func (a *agent) Detach(context.Context, *agentpb.DetachRequest) (*agentpb.DetachResponse, error) {
	a.endRights()
	return &agentpb.DetachResponse{}, nil
}

// Lend implements agentpb.AgentServer.
func (a *agent) Lend(_ context.Context, req *agentpb.LendRequest) (*agentpb.LendResponse, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.session == 0 || req.Session != a.session || req.Number <= a.number {
		return nil, errUnattached
	}
	a.number = req.Number
	for _, c := range req.Changes {
		if r := a.leads[ID(c.Shard)]; r != nil {
			r.lent.Store(c.Epoch != 0 && r.epoch == Epoch(c.Epoch))
		}
	}
	a.until.Store(req.Until) // after the rights that have ended
	resp := &agentpb.LendResponse{Stopping: a.stopping}
	for id, r := range a.leads {
		if n := r.requests.Swap(0); n > 0 {
			resp.Loads = append(resp.Loads, &agentpb.Load{Shard: uint32(id), Requests: n})
		}
	}
	a.checkIdle()
	return resp, nil
}

// checkIdle notifies stop when no copy leads any more. The caller holds mu.
func (a *agent) checkIdle() {
	if a.stopping && !a.serving() {
		select {
		case a.idle <- struct{}{}:
		default:
		}
	}
}

var errUnattached = status.Error(codes.FailedPrecondition, "the node has to attach first")

// attached returns an error if no node has attached since the start of this process.
func (a *agent) attached() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.session == 0 {
		return errUnattached
	}
	return nil
}

// Fence implements agentpb.AgentServer.
func (a *agent) Fence(ctx context.Context, req *agentpb.FenceRequest) (*agentpb.FenceResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	held, err := a.storage.Fence(ctx, ID(req.Shard), Epoch(req.Epoch))
	return &agentpb.FenceResponse{Held: heldToProto(&held)}, err
}

// Follow implements agentpb.AgentServer.
func (a *agent) Follow(ctx context.Context, req *agentpb.FollowRequest) (*agentpb.FollowResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	return &agentpb.FollowResponse{}, a.storage.Follow(ctx, a.notices.attach(copyFromProto(req.Copy)))
}

// Lead implements agentpb.AgentServer. The copy serves when the node has lent it the right.
func (a *agent) Lead(ctx context.Context, req *agentpb.LeadRequest) (*agentpb.LeadResponse, error) {
	c := a.notices.attach(copyFromProto(req.Copy))
	r := &right{epoch: c.Epoch}
	a.mu.Lock()
	attached := a.session != 0
	if attached {
		if old := a.leads[c.ID]; old != nil {
			old.lent.Store(false)
		}
		a.leads[c.ID] = r
	}
	a.mu.Unlock()
	if !attached {
		return nil, errUnattached
	}
	c.Leads = func() bool { return a.holds(r) }
	return &agentpb.LeadResponse{}, a.storage.Lead(ctx, c)
}

// Confirm implements agentpb.AgentServer.
func (a *agent) Confirm(ctx context.Context, req *agentpb.ConfirmRequest) (*agentpb.ConfirmResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	return &agentpb.ConfirmResponse{}, a.storage.Confirm(ctx, copyFromProto(req.Copy))
}

// Yield implements agentpb.AgentServer.
func (a *agent) Yield(ctx context.Context, req *agentpb.YieldRequest) (*agentpb.YieldResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	a.mu.Lock()
	if r := a.leads[ID(req.Shard)]; r != nil {
		r.lent.Store(false)
	}
	a.mu.Unlock()
	p, err := a.storage.Yield(ctx, ID(req.Shard), Epoch(req.Epoch), memberFromProto(req.To))
	a.mu.Lock()
	a.checkIdle()
	a.mu.Unlock()
	return &agentpb.YieldResponse{Position: positionToProto(p)}, err
}

// Drop implements agentpb.AgentServer.
func (a *agent) Drop(ctx context.Context, req *agentpb.DropRequest) (*agentpb.DropResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	return &agentpb.DropResponse{}, a.storage.Drop(ctx, ID(req.Shard))
}

// Status implements agentpb.AgentServer.
func (a *agent) Status(ctx context.Context, req *agentpb.StatusRequest) (*agentpb.StatusResponse, error) {
	if err := a.attached(); err != nil {
		return nil, err
	}
	var ids []ID
	for _, id := range req.Shards {
		ids = append(ids, ID(id))
	}
	all, err := a.storage.Status(ctx, ids...)
	resp := &agentpb.StatusResponse{}
	for i := range all {
		c := &agentpb.CopyStatus{Shard: uint32(all[i].ID), Held: heldToProto(&all[i].Held), Bytes: all[i].Bytes, Requests: all[i].Requests,
			CopyMicros: all[i].CopyTime.Microseconds(), Failure: all[i].Failure, SetAside: all[i].SetAside, Leader: all[i].Leader, Term: uint64(all[i].Term)}
		for _, f := range all[i].Followers {
			c.Followers = append(c.Followers, &agentpb.Follower{Replica: f.Replica, CaughtUp: f.CaughtUp, BytesLeft: f.BytesLeft})
		}
		resp.Copies = append(resp.Copies, c)
	}
	return resp, err
}

func positionToProto(p Position) *metapb.ShardPosition {
	return &metapb.ShardPosition{Epoch: uint64(p.Epoch), Offset: p.Offset}
}

func heldToProto(h *Held) *agentpb.Held {
	return &agentpb.Held{Position: positionToProto(h.Position), Whole: h.Whole, Missing: h.Missing, Heard: positionToProto(h.Heard), History: h.History}
}

func memberFromProto(m *agentpb.Member) Member {
	return Member{Replica: m.GetReplica(), Node: m.GetNode(), Endpoint: m.GetEndpoint(), Voter: m.GetVoter(), Joining: m.GetJoining(), Leaving: m.GetLeaving()}
}

func copyFromProto(c *agentpb.Copy) Copy {
	out := Copy{
		Group: c.GetGroup(), ID: ID(c.GetShard()), Replica: c.GetReplica(), Epoch: Epoch(c.GetEpoch()), History: c.GetHistory(), Leader: memberFromProto(c.GetLeader()),
		Generation: c.GetGeneration(), Lost: c.GetLost(), Async: c.GetAsync(),
	}
	for _, m := range c.GetMembers() {
		out.Members = append(out.Members, memberFromProto(m))
	}
	return out
}
