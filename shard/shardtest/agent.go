package shardtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/shard"
)

// Agent is one node of a database that serves the agent protocol. Its methods have the same meaning as in Database.
type Agent interface {
	Put(ctx context.Context, id shard.ID, key, value string) error
	Get(ctx context.Context, id shard.ID, key string) (string, error)
	Close() error
}

// RunAgent is like Run, but makes Cairn's calls through the agent protocol. open starts a node that serves the protocol
// on a Unix socket, and may return before the socket exists. If the node is a separate process, forward the connections
// from l to it, or use RunAgentAt. The agent's features select the optional checks. An agent with the feature "raft"
// gets the checks of RunRaft instead.
func RunAgent(t *testing.T, open func(dir, socket string, l net.Listener) (Agent, error)) {
	runAgent(t, true /* metered */, open)
}

// RunAgentAt is like RunAgent, for a database that listens at an address itself. It skips the same checks as RunAt.
func RunAgentAt(t *testing.T, open func(dir, socket, address string) (Agent, error)) {
	runAgent(t, false /* metered */, func(dir, socket string, l net.Listener) (Agent, error) {
		return open(dir, socket, release(l))
	})
}

func runAgent(t *testing.T, metered bool, open openAgent) {
	if hasRaft(t, open) {
		RunRaft(t, raftThroughAgent(open))
		return
	}
	run(t, metered, throughAgent(open))
}

type openAgent = func(dir, socket string, l net.Listener) (Agent, error)

// remote is a Database that takes the node's side of the agent protocol.
type remote struct {
	agent     Agent
	socketDir string
	conn      *grpc.ClientConn
	rpc       agentpb.AgentClient
	attached  *agentpb.AttachResponse

	mu        sync.Mutex
	copies    map[shard.ID]shard.Copy // the arguments of the latest calls
	notifiers map[shard.ID]func()     // their functions Notify
	lends     uint64
}

// splittingRemote is a remote whose agent has the feature "split".
type splittingRemote struct{ *remote }

const session = 1

func throughAgent(open openAgent) func(string, net.Listener) (Database, error) {
	return func(dir string, l net.Listener) (Database, error) {
		r, err := openRemote(open, dir, l)
		if err != nil {
			return nil, err
		}
		if slices.Contains(r.attached.Features, agentwire.FeatureSplit) {
			return splittingRemote{r}, nil
		}
		return r, nil
	}
}

// openRemote starts a node, and attaches to its agent.
func openRemote(open openAgent, dir string, l net.Listener) (_ *remote, err error) {
	r := &remote{copies: map[shard.ID]shard.Copy{}, notifiers: map[shard.ID]func(){}}
	r.socketDir, err = os.MkdirTemp("", "")
	if err != nil { // dir may be too long for a socket
		return nil, err
	}
	socket := filepath.Join(r.socketDir, "socket")
	r.agent, err = open(dir, socket, l)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(r.socketDir))
	}
	if err := r.attach(socket); err != nil {
		return nil, errors.Join(fmt.Errorf("attach to the agent: %w", err), r.Close())
	}
	return r, nil
}

func (r *remote) attach(socket string) (err error) {
	retry := backoff.Config{BaseDelay: pollInterval, Multiplier: 1, MaxDelay: pollInterval}
	r.conn, err = dial.Direct("unix:"+socket,
		grpc.WithUnaryInterceptor(callInSession),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: checkTimeout}))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	r.rpc = agentpb.NewAgentClient(r.conn)
	r.attached, err = r.rpc.Attach(ctx, &agentpb.AttachRequest{
		NodeId:   1,
		Session:  session,
		Group:    "shardtest",
		Versions: []uint32{agentwire.Version},
		Features: []string{
			agentwire.FeatureDescribe,
			agentwire.FeatureInSync, agentwire.FeatureSplit, agentwire.FeatureStamp, agentwire.FeatureKeep,
			agentwire.FeatureSalvage, agentwire.FeatureRaft,
		},
	}, grpc.WaitForReady(true))
	if err != nil {
		return err
	}
	watch, err := r.rpc.Watch(inSession(context.Background()), &agentpb.WatchRequest{})
	if err == nil {
		_, err = watch.Recv()
		go r.notify(watch)
	}
	return err
}

// AdvanceStamps implements shard.Stamper. It returns errors.ErrUnsupported if the agent lacks the feature "stamp".
func (r *remote) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	if !slices.Contains(r.attached.Features, agentwire.FeatureStamp) {
		return nil, errors.ErrUnsupported
	}
	resp, err := r.rpc.AdvanceStamps(ctx, &agentpb.AdvanceStampsRequest{})
	return agentwire.DecodeStamps(resp), err
}

// SetAside implements shard.Keeper.
func (r *remote) SetAside(ctx context.Context, id shard.ID, note []byte) error {
	_, err := r.rpc.SetAside(ctx, &agentpb.SetAsideRequest{Shard: uint32(id), Note: note})
	return err
}

// ListKept implements shard.Keeper. It returns errors.ErrUnsupported if the agent lacks the feature "keep".
func (r *remote) ListKept(ctx context.Context) ([]shard.Kept, error) {
	if !slices.Contains(r.attached.Features, agentwire.FeatureKeep) {
		return nil, errors.ErrUnsupported
	}
	resp, err := r.rpc.ListKept(ctx, &agentpb.ListKeptRequest{})
	return agentwire.ConvertAll(resp.GetKept(), agentwire.DecodeKept), err
}

// DeleteKept implements shard.Keeper.
func (r *remote) DeleteKept(ctx context.Context, name string) error {
	_, err := r.rpc.DeleteKept(ctx, &agentpb.DeleteKeptRequest{Name: name})
	return err
}

// Salvage implements shard.Salvager, if canSalvage returns true.
func (r *remote) Salvage(ctx context.Context, to shard.Part, from []shard.KeptSpan) error {
	_, err := r.rpc.Salvage(ctx, agentwire.EncodeSalvage(to, from))
	return err
}

func (r *remote) canSalvage() bool {
	return slices.Contains(r.attached.Features, agentwire.FeatureSalvage)
}

func inSession(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, agentwire.SessionHeader, fmt.Sprint(session))
}

func callInSession(
	ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	return invoke(inSession(ctx), method, req, resp, conn, options...)
}

// notify passes the agent's notifications on, until the connection is closed.
func (r *remote) notify(watch agentpb.Agent_WatchClient) {
	for resp, err := watch.Recv(); err == nil; resp, err = watch.Recv() {
		r.mu.Lock()
		for _, id := range resp.Shards {
			if notify := r.notifiers[shard.ID(id)]; notify != nil {
				notify()
			}
		}
		r.mu.Unlock()
	}
}

// lend grants or revokes a copy's right to serve, according to its lease. It precedes each request of a client.
func (r *remote) lend(id shard.ID) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	c, ok := r.copies[id]
	if !ok {
		return nil
	}
	right := &agentpb.Right{Shard: c.Server.Slot}
	if c.HasLease() {
		right.Epoch = uint64(c.Epoch)
	}
	// The request's context may end at any time, and a lost call would end the session.
	ctx, cancel := context.WithTimeout(context.Background(), checkTimeout)
	defer cancel()
	r.lends++
	_, err := r.rpc.Lend(ctx, &agentpb.LendRequest{
		Number:  r.lends,
		Until:   r.attached.Now + uint64(checkTimeout),
		Changes: []*agentpb.Right{right},
	})
	return err
}

// assign remembers a copy, and encodes it.
func (r *remote) assign(c shard.Copy) *agentpb.Copy {
	r.mu.Lock()
	defer r.mu.Unlock()
	if c.Epoch >= r.copies[c.ID].Epoch {
		r.copies[c.ID], r.notifiers[c.ID] = c, c.Notify
	}
	return agentwire.EncodeCopy(c)
}

// Put implements Database.
func (r *remote) Put(ctx context.Context, id shard.ID, key, value string) error {
	if err := r.lend(id); err != nil {
		return err
	}
	return r.agent.Put(ctx, id, key, value)
}

// Get implements Database.
func (r *remote) Get(ctx context.Context, id shard.ID, key string) (string, error) {
	if err := r.lend(id); err != nil {
		return "", err
	}
	return r.agent.Get(ctx, id, key)
}

// Close implements Database. It ends the session first, so that the agent does not wait for a hand-over.
func (r *remote) Close() (err error) {
	if r.conn != nil {
		err = r.conn.Close()
	}
	return errors.Join(err, r.agent.Close(), os.RemoveAll(r.socketDir))
}

// Describe implements shard.Describer.
func (r *remote) Describe() shard.Description {
	return agentwire.DecodeDescription(r.attached.Description)
}

// Supports implements shard.Capable.
func (r *remote) Supports(c shard.Capability) bool {
	return slices.Contains(r.attached.Features, string(c))
}

// Fence implements shard.Storage.
func (r *remote) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	resp, err := r.rpc.Fence(ctx, &agentpb.FenceRequest{Shard: uint32(id), Epoch: uint64(e)})
	return agentwire.DecodeHeld(resp.GetHeld()), err
}

// Follow implements shard.Storage.
func (r *remote) Follow(ctx context.Context, c shard.Copy) error {
	_, err := r.rpc.Follow(ctx, &agentpb.FollowRequest{Copy: r.assign(c)})
	return err
}

// Lead implements shard.Storage.
func (r *remote) Lead(ctx context.Context, c shard.Copy) error {
	_, err := r.rpc.Lead(ctx, &agentpb.LeadRequest{Copy: r.assign(c)})
	return err
}

// Confirm implements shard.Storage.
func (r *remote) Confirm(ctx context.Context, c shard.Copy) error {
	_, err := r.rpc.Confirm(ctx, &agentpb.ConfirmRequest{Copy: r.assign(c)})
	return err
}

// Yield implements shard.Storage.
func (r *remote) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	req := &agentpb.YieldRequest{Shard: uint32(id), Epoch: uint64(e), To: agentwire.EncodeMember(to)}
	resp, err := r.rpc.Yield(ctx, req)
	return agentwire.DecodePosition(resp.GetPosition()), err
}

// Drop implements shard.Storage.
func (r *remote) Drop(ctx context.Context, id shard.ID) error {
	_, err := r.rpc.Drop(ctx, &agentpb.DropRequest{Shard: uint32(id)})
	return err
}

// Status implements shard.Storage.
func (r *remote) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	shards := agentwire.ConvertAll(ids, func(id shard.ID) uint32 { return uint32(id) })
	resp, err := r.rpc.Status(ctx, &agentpb.StatusRequest{Shards: shards})
	return agentwire.ConvertAll(resp.GetCopies(), agentwire.DecodeStatus), err
}

// SplitKey implements shard.Splitter.
func (r splittingRemote) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	resp, err := r.rpc.SplitKey(ctx, &agentpb.SplitKeyRequest{Shard: uint32(id), ByLoad: byLoad})
	return resp.GetKey(), err
}

// PrepareCut implements shard.Splitter.
func (r splittingRemote) PrepareCut(ctx context.Context, c shard.Cut) error {
	_, err := r.rpc.PrepareCut(ctx, &agentpb.PrepareCutRequest{Cut: agentwire.EncodeCut(c)})
	return err
}

// Cut implements shard.Splitter.
func (r splittingRemote) Cut(ctx context.Context, c shard.Cut) error {
	_, err := r.rpc.Cut(ctx, &agentpb.CutRequest{Cut: agentwire.EncodeCut(c)})
	return err
}
