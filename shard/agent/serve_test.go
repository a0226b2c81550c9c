package agent

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

const future = 1 << 62

// storage records what it leads. Its Drop lasts until it is cancelled.
type storage struct {
	shard.Storage
	led      atomic.Pointer[shard.Copy]
	dropping chan struct{}
	dropped  atomic.Bool
}

func (s *storage) Lead(_ context.Context, c shard.Copy) error {
	s.led.Store(&c)
	return nil
}

func (s *storage) Confirm(ctx context.Context, c shard.Copy) error { return s.Lead(ctx, c) }

func (s *storage) Drop(ctx context.Context, _ shard.ID) error {
	close(s.dropping)
	<-ctx.Done()
	s.dropped.Store(true)
	return ctx.Err()
}

// node plays the node's side of the protocol.
type node struct {
	agentpb.AgentClient
	t       *testing.T
	socket  string
	db      *storage
	session context.Context
	number  uint64
	stop    func() // stops the agent, and waits until Serve has returned
}

func serve(t *testing.T, socket string) *node {
	conn, err := grpc.NewClient("unix:"+socket, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: time.Millisecond, Multiplier: 2, MaxDelay: time.Second},
			MinConnectTimeout: time.Minute,
		}))
	if err != nil {
		t.Fatal(err)
	}
	n := &node{
		AgentClient: agentpb.NewAgentClient(conn),
		t:           t,
		socket:      socket,
		db:          &storage{dropping: make(chan struct{})},
		session:     t.Context(),
	}
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	wg.Go(func() { n.want(codes.OK, Serve(ctx, socket, n.db)) })
	n.stop = func() { cancel(); wg.Wait() }
	t.Cleanup(func() { _ = conn.Close(); n.stop() })
	_, err = n.Status(t.Context(), &agentpb.StatusRequest{}, grpc.WaitForReady(true))
	n.want(codes.FailedPrecondition, err) // before Attach
	return n
}

// leading returns node 1 in session 100, whose agent serves shard 3 at epoch 5.
func leading(t *testing.T) (*node, agentpb.Agent_WatchClient) {
	dir, err := os.MkdirTemp("", "") // t.TempDir may be too long for a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	n := serve(t, filepath.Join(dir, "s"))
	watch := n.attach(100)
	_, err = n.Lead(n.session, &agentpb.LeadRequest{Copy: &agentpb.Copy{Shard: 3, Slot: 3, Epoch: 5}})
	n.want(codes.OK, err)
	n.leads(false)
	n.lend(future, 5)
	n.leads(true)
	return n, watch
}

func (n *node) attach(session uint64) agentpb.Agent_WatchClient {
	versions := []uint32{agentwire.Version, 99}
	_, err := n.Attach(n.t.Context(), &agentpb.AttachRequest{NodeId: 1, Session: session, Versions: versions})
	n.want(codes.OK, err)
	n.session, n.number = metadata.AppendToOutgoingContext(n.t.Context(),
		agentwire.SessionHeader, fmt.Sprint(session)), 0
	watch, err := n.Watch(n.session, &agentpb.WatchRequest{})
	n.want(codes.OK, err)
	_, err = watch.Recv()
	n.want(codes.OK, err)
	return watch
}

func (n *node) lend(until uint64, epochs ...uint64) *agentpb.LendResponse {
	n.number++
	changes := agentwire.ConvertAll(epochs, func(e uint64) *agentpb.Right { return &agentpb.Right{Shard: 3, Epoch: e} })
	resp, err := n.Lend(n.session, &agentpb.LendRequest{Number: n.number, Until: until, Changes: changes})
	n.want(codes.OK, err)
	return resp
}

func (n *node) want(code codes.Code, err error) {
	n.t.Helper()
	if status.Code(err) != code {
		n.t.Errorf("got %v, want %s", err, code)
	}
}

// leads checks Copy.Leads, Leases, and the lease file as docs/how-to/agents.md describes it.
func (n *node) leads(want bool) {
	n.t.Helper()
	leases, err := OpenLeases(LeasePath(n.socket))
	if err != nil {
		n.t.Fatal(err)
	}
	if leases.Holds(3, 5) != want || leases.Holds(4, 5) || leases.Holds(maxShards, 5) {
		n.t.Errorf("got Leases.Holds %t, want %t, and only for slot 3", leases.Holds(3, 5), want)
	}
	raw, err := os.ReadFile(n.socket + ".lease")
	n.want(codes.OK, err)
	word := func(i int) uint64 { return binary.NativeEndian.Uint64(raw[8*i:]) }
	if got, file := n.db.led.Load().Leads(), word(0) == 1 && word(1) == 1 &&
		now() < word(2) && word(3+3) == 5; got != want || file != want {
		n.t.Errorf("got %t from Leads and %t from the file, want %t", got, file, want)
	}
}

func TestCopyServesOnlyWithItsRight(t *testing.T) {
	n, _ := leading(t)
	if !n.db.led.Load().HasLease() { // it does not count as a request
		t.Error("got false from HasLease, want true")
	}
	if loads := n.lend(now()).Loads; len(loads) != 1 || loads[0].Shard != 3 || loads[0].Requests != 1 {
		t.Errorf("got loads %v, want one request of shard 3", loads)
	}
	n.leads(false)
	n.lend(future)
	n.leads(true)
	for _, epoch := range []uint64{0, 4, 6} {
		n.lend(future, epoch)
		n.leads(false)
	}
	_, err := n.Lend(n.session, &agentpb.LendRequest{
		Number:  n.number,
		Until:   future,
		Changes: []*agentpb.Right{{Shard: 3, Epoch: 5}},
	})
	n.want(codes.FailedPrecondition, err)
	_, err = n.Lend(n.session, &agentpb.LendRequest{
		Number:  n.number + 1,
		Changes: []*agentpb.Right{{Shard: maxShards}},
	})
	n.want(codes.InvalidArgument, err)
	n.leads(false)
}

func TestCopyOfConfirmHasLeads(t *testing.T) {
	n, _ := leading(t)
	_, err := n.Confirm(n.session, &agentpb.ConfirmRequest{Copy: &agentpb.Copy{Shard: 3, Slot: 3, Epoch: 5}})
	n.want(codes.OK, err)
	n.leads(true)
	n.lend(future, 0)
	n.leads(false)
}

func TestAttachEndsPreviousSession(t *testing.T) {
	n, _ := leading(t)
	old := n.session
	go func() { _, _ = n.Drop(old, &agentpb.DropRequest{}) }()
	<-n.db.dropping
	n.attach(101)
	if !n.db.dropped.Load() {
		t.Error("Attach returned during a call of the previous session")
	}
	n.leads(false)
	_, err := n.Drop(old, &agentpb.DropRequest{})
	n.want(codes.FailedPrecondition, err)
}

func TestInvalidAttachChangesNothing(t *testing.T) {
	n, _ := leading(t)
	for req, code := range map[*agentpb.AttachRequest]codes.Code{
		{NodeId: 2, Session: 101, Versions: []uint32{agentwire.Version}}:                 codes.PermissionDenied,
		{NodeId: 1, Session: 101, Versions: []uint32{agentwire.Version}, Group: "other"}: codes.PermissionDenied,
		{NodeId: 1, Session: 100, Versions: []uint32{agentwire.Version}}:                 codes.FailedPrecondition,
		{NodeId: 1, Session: 101, Versions: []uint32{1}}:                                 codes.Unimplemented,
	} {
		_, err := n.Attach(t.Context(), req)
		n.want(code, err)
	}
	if err := Serve(t.Context(), n.socket, n.db); err == nil ||
		!strings.Contains(err.Error(), "another agent is running") {
		t.Errorf("second agent on the socket: got %v, want a refusal", err)
	}
	n.lend(future)
	n.leads(true)
}

func TestRestartKeepsOwnerAndEndsRights(t *testing.T) {
	killed, _ := leading(t)
	raw, err := os.ReadFile(killed.socket + ".lease")
	killed.want(codes.OK, err)
	killed.want(codes.OK, os.WriteFile(killed.socket+"2.lease", raw, 0o600))
	n := serve(t, killed.socket+"2")
	n.db.led.Store(&shard.Copy{Leads: func() bool { return false }}) // only the file is left
	n.leads(false)
	_, err = n.Attach(t.Context(),
		&agentpb.AttachRequest{NodeId: 2, Session: 101, Versions: []uint32{agentwire.Version}})
	n.want(codes.PermissionDenied, err)
}

func TestOnlyNodeOfRestoredClusterTakesStorageOver(t *testing.T) {
	lost, _ := leading(t)
	attach := func(n *node, id, cluster uint64, restored bool) error {
		_, err := n.Attach(t.Context(), &agentpb.AttachRequest{
			NodeId:    id,
			ClusterId: cluster,
			Restored:  restored,
			Session:   101,
			Versions:  []uint32{agentwire.Version},
		})
		return err
	}
	lost.want(codes.PermissionDenied, attach(lost, 2, 7, true)) // the former owner still runs
	for _, suffix := range []string{".lease", ".lease.node"} {
		raw, err := os.ReadFile(lost.socket + suffix)
		lost.want(codes.OK, err)
		lost.want(codes.OK, os.WriteFile(lost.socket+"2"+suffix, raw, 0o600))
	}
	n := serve(t, lost.socket+"2")
	n.want(codes.PermissionDenied, attach(n, 2, 7, false))
	n.want(codes.OK, attach(n, 2, 7, true))
	ctx, cancel := context.WithCancel(t.Context())
	ctx = metadata.AppendToOutgoingContext(ctx, agentwire.SessionHeader, "101")
	watch, err := n.Watch(ctx, &agentpb.WatchRequest{})
	n.want(codes.OK, err)
	_, err = watch.Recv()
	n.want(codes.OK, err)
	cancel() // ends the session, for which the agent would wait
	n.stop()
	n = serve(t, n.socket)
	n.want(codes.PermissionDenied, attach(n, 3, 7, true)) // a node of the restored cluster has lost its store
}

func TestNotifyReachesNode(t *testing.T) {
	n, watch := leading(t)
	n.db.led.Load().Notify()
	if resp, err := watch.Recv(); fmt.Sprint(resp.GetShards()) != "[3]" {
		t.Errorf("got %v, %v; want shard 3", resp, err)
	}
}

func TestServeWaitsForHandOver(t *testing.T) {
	n, _ := leading(t)
	go n.stop()
	for !n.lend(future).Stopping {
	}
	n.leads(true)
	// The agent may stop before it answers.
	_, _ = n.Lend(n.session, &agentpb.LendRequest{Number: n.number + 1, Until: future, HandedOver: true})
	n.stop()
	n.leads(false)
}

// The ID of a partitioned shard may exceed the size of the lease file, or equal the slot of another shard.
func TestPartitionedCopyReadsItsSlot(t *testing.T) {
	n, _ := leading(t)
	for id, slot := range map[uint32]uint32{maxShards: 3, 3: 4} {
		c := shard.Copy{ID: shard.ID(id), Epoch: 5}
		c.Keys.Partition, c.Server.Slot = shard.ByKey, slot
		_, err := n.Lead(n.session, &agentpb.LeadRequest{Copy: agentwire.EncodeCopy(c)})
		n.want(codes.OK, err)
		if got, want := n.db.led.Load().Leads(), slot == 3; got != want {
			t.Errorf("shard %d in slot %d: got Leads %t, want %t", id, slot, got, want)
		}
	}
}

func TestCopyLearnsWhyItsRightHasEnded(t *testing.T) {
	n, _ := leading(t)
	for _, planned := range []bool{true, false} {
		n.number++
		ended := []*agentpb.Right{{Shard: 3, HandingOver: planned}}
		_, err := n.Lend(n.session, &agentpb.LendRequest{Number: n.number, Until: future, Changes: ended})
		n.want(codes.OK, err)
		n.leads(false)
		if got := n.db.led.Load().Server.HandingOver(); got != planned {
			t.Errorf("got HandingOver %t, want %t", got, planned)
		}
		n.lend(future, 5)
		if n.db.led.Load().Server.HandingOver() {
			t.Error("the copy is handing over although its right has returned")
		}
	}
}

type cache struct{ shard.Storage }

func (cache) Describe() shard.Description {
	return shard.Description{Name: "cache", Acks: []shard.Acks{shard.AcksAsync}}
}

func TestAttachReturnsDescription(t *testing.T) {
	file, err := openLeaseFile(t.Context(), filepath.Join(t.TempDir(), "lease"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.close()
	a, req := &server{database: cache{}, file: file}, &agentpb.AttachRequest{Versions: []uint32{agentwire.Version}}
	if resp, err := a.Attach(t.Context(), req); resp.GetDescription().GetName() != "cache" {
		t.Errorf("got %v and error %v, want the description", resp, err)
	}
}
