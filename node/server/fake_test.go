package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/operations"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/watch"
)

const (
	fakeRevision = 42 // the revision of all responses
	fakeTerm     = 7
	fakePageKeys = 100 // the maximum number of keys in a page
	shards       = base.KeyspaceID(100)
)

// fakeNode implements Bootstrap and all parts of a node but the leases and the operations. The test sets its fields.
type fakeNode struct {
	id        service.Identity
	notMember func() error // set if the node joins a cluster later
	err       error        // returned by every call

	// Router
	// what Range reads of the clients' keyspaces and of `sys`, sorted
	kvs, sys   []*mvccpb.KeyValue
	response   proto.Message                                // the response to every write
	write      func(context.Context) (proto.Message, error) // replaces response and err
	hang       bool                                         // requests wait until their context ends
	location   router.Location                              // the location of every key
	leaderless atomic.Bool                                  // no range has a leader
	// reports whether the range of a key has no leader; nil: all have one
	noLeader func(base.KeyspaceID, []byte) bool

	// Members
	records      []*metapb.NodeRecord
	health       []*metapb.NodeHealth
	healthBy     base.NodeID
	healthAge    time.Duration
	fence        atomic.Pointer[base.Fenced] // why clients must not be served; nil: they are
	awaitService func(context.Context) error // nil: AwaitService does not wait
	founding     bool

	alarms      []*pb.AlarmMember
	quota       int64
	snapshotMiB int
	replicas    []*clusterpb.ReplicaStatus // in the node's store
	streams     chan *fakeStream           // receives the opened watch streams
	open        func(watch.Sink) watch.Stream

	leases     *fakeLeases
	operations *operations.Manager

	mu           sync.Mutex
	commands     []*kvpb.Command // the commands that were written
	keys         [][]byte        // the routing key of each command
	reads        []*pb.RangeRequest
	readTxns     int
	compactions  []*pb.CompactionRequest
	keyspaces    []base.KeyspaceID // the keyspace of each read
	defragmented []base.KeyspaceID
}

// newFakeNode returns a member of a cluster.
func newFakeNode() *fakeNode {
	return &fakeNode{leases: newFakeLeases(), id: service.Identity{
		ClusterID:   0xc1,
		NodeID:      1,
		StoreUUID:   bytes.Repeat([]byte{1}, 16),
		Address:     "127.0.0.1:1",
		Version:     "1.1.0",
		Incarnation: 3,
	}}
}

func (n *fakeNode) parts(s *Server) service.Parts {
	return service.Parts{
		Router:      n,
		Leases:      n.leases,
		Watches:     n,
		Keyspaces:   n,
		Members:     n,
		Maintenance: n,
		Operations:  n.operations,
		Store:       n,
		Shards:      noShards{},
		Users:       noUsers{},
		Delivery:    configsync.New(configsync.Config{}),
		Inspector: inspect.New(inspect.Config{
			ClusterID:  n.id.ClusterID,
			Self:       s.Cluster(),
			Members:    n,
			Router:     n,
			Dial:       membership.Dial,
			RoundTrip:  func() time.Duration { return 0 },
			UnixMicros: s.cfg.UnixMicros,
			Timeout:    operations.StatusTimeout,
			Fanout:     operations.StatusFanout,
			Logger:     slog.New(slog.DiscardHandler),
		}),
	}
}

// noShards is a node without copies of shards.
type noShards struct{ service.Shards }

func (noShards) Copying() []*clusterpb.ShardCopying { return nil }

// noUsers is a cluster without users. The tests of package node have real ones.
type noUsers struct{ service.Users }

func (noUsers) Await(context.Context, *authz.Call) error  { return nil }
func (noUsers) DeleteDroppedRealms(context.Context) error { return nil }

// Bootstrap

func (n *fakeNode) Identity() service.Identity { return n.id }
func (n *fakeNode) NotMember() error           { return n.notMember() }
func (n *fakeNode) Init(context.Context) (*clusterpb.InitResponse, error) {
	return &clusterpb.InitResponse{ClusterId: 9}, n.err
}
func (n *fakeNode) Consent(context.Context, *clusterpb.ConsentRequest) (*clusterpb.ConsentResponse, error) {
	return &clusterpb.ConsentResponse{Granted: true}, n.err
}

// Router

func (n *fakeNode) Write(ctx context.Context, _ base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error) {
	n.mu.Lock()
	n.commands, n.keys = append(n.commands, cmd), append(n.keys, key)
	n.mu.Unlock()
	if n.write != nil {
		return n.write(ctx)
	}
	return n.response, n.wait(ctx)
}

// wait returns the error of a request.
func (n *fakeNode) wait(ctx context.Context) error {
	if n.hang {
		<-ctx.Done()
		return ctx.Err()
	}
	return n.err
}

func (n *fakeNode) Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := n.wait(ctx); err != nil {
		return nil, err
	}
	n.mu.Lock()
	n.reads, n.keyspaces = append(n.reads, proto.CloneOf(req)), append(n.keyspaces, ks)
	n.mu.Unlock()
	kvs := n.kvs
	if ks == base.KeyspaceSys {
		kvs = n.sys
	}
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: fakeRevision}}
	for _, kv := range kvs {
		if !inRange(req, kv.Key) {
			continue
		}
		resp.Count++
		if req.Limit > 0 && int64(len(resp.Kvs)) == req.Limit {
			resp.More = true
			continue
		}
		resp.Kvs = append(resp.Kvs, kv)
	}
	return resp, nil
}

func inRange(req *pb.RangeRequest, key []byte) bool {
	switch {
	case len(req.RangeEnd) == 0:
		return bytes.Equal(key, req.Key)
	case bytes.Equal(req.RangeEnd, []byte{0}):
		return bytes.Compare(key, req.Key) >= 0
	}
	return bytes.Compare(key, req.Key) >= 0 && bytes.Compare(key, req.RangeEnd) < 0
}

func (n *fakeNode) Page(
	ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest,
) (*pb.RangeResponse, []byte, error) {
	page := proto.CloneOf(req)
	if page.Limit <= 0 || page.Limit > fakePageKeys {
		page.Limit = fakePageKeys
	}
	resp, err := n.Range(ctx, ks, page)
	if err != nil || !resp.More {
		return resp, nil, err
	}
	resp.Count = int64(len(resp.Kvs))
	return resp, append(bytes.Clone(resp.Kvs[len(resp.Kvs)-1].Key), 0), nil
}

func (n *fakeNode) ReadTxn(context.Context, base.KeyspaceID, *pb.TxnRequest) (*pb.TxnResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.readTxns++
	return &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: fakeRevision}, Succeeded: true}, n.err
}

func (n *fakeNode) Compact(
	ctx context.Context, _ base.KeyspaceID, req *pb.CompactionRequest,
) (*pb.CompactionResponse, error) {
	n.mu.Lock()
	n.compactions = append(n.compactions, proto.CloneOf(req))
	n.mu.Unlock()
	return &pb.CompactionResponse{Header: &pb.ResponseHeader{Revision: fakeRevision}}, n.wait(ctx)
}

func (n *fakeNode) ReachesQuorum(base.KeyspaceID, []byte) bool { return false }

func (n *fakeNode) Where(ks base.KeyspaceID, key []byte) router.Location {
	if n.leaderless.Load() || n.noLeader != nil && n.noLeader(ks, key) {
		return router.Location{Range: n.location.Range, Local: true}
	}
	return n.location
}

func (n *fakeNode) Term(base.KeyspaceID) uint64 { return fakeTerm }

// Keyspaces: default and shards

func (n *fakeNode) Find(_ context.Context, name string) (base.KeyspaceID, error) {
	if name != "shards" {
		return 0, &base.NoKeyspace{Name: name}
	}
	return shards, n.err
}
func (n *fakeNode) Create(context.Context, *clusterpb.CreateKeyspaceRequest) (*metapb.KeyspaceRecord, error) {
	return nil, n.err
}
func (n *fakeNode) Drop(context.Context, string) (int, error)                { return 0, n.err }
func (n *fakeNode) List(context.Context) ([]*metapb.KeyspaceRecord, error)   { return nil, n.err }
func (n *fakeNode) Convert(context.Context, string, metapb.Conversion) error { return n.err }
func (n *fakeNode) Conversions(context.Context, []*metapb.KeyspaceRecord) (map[string]metapb.Conversion, error) {
	return nil, n.err
}
func (n *fakeNode) Ranges(context.Context, string) ([]*clusterpb.IndexedRange, error) {
	return nil, n.err
}
func (n *fakeNode) Split(context.Context, string, []byte, bool) (left, right *metapb.RangeDescriptor, err error) {
	return nil, nil, n.err
}
func (n *fakeNode) RecoverMembers(
	_ context.Context, d *metapb.RangeDescriptor, _ base.NodeID, _ bool,
) (*metapb.RangeDescriptor, error) {
	return d, nil
}
func (n *fakeNode) PromoteShard(
	_ context.Context, d *metapb.RangeDescriptor, _ *clusterpb.CopyStatus,
) (*metapb.RangeDescriptor, error) {
	return d, nil
}

func (n *fakeNode) ChangeShard(context.Context, *clusterpb.ChangeShardRequest) (*metapb.RangeDescriptor, error) {
	return nil, nil
}

func (n *fakeNode) Merge(context.Context, string, []byte, bool) (*metapb.RangeDescriptor, error) {
	return nil, n.err
}

// Members

func (n *fakeNode) Nodes() []*metapb.NodeRecord { return n.records }
func (n *fakeNode) Health() ([]*metapb.NodeHealth, base.NodeID, time.Duration) {
	return n.health, n.healthBy, n.healthAge
}
func (n *fakeNode) Join(context.Context, *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	return &clusterpb.JoinResponse{}, n.err
}
func (n *fakeNode) Announce(context.Context, *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error) {
	return &clusterpb.AnnounceResponse{}, n.err
}
func (n *fakeNode) CheckServing() error {
	if f := n.fence.Load(); f != nil {
		return f
	}
	return nil
}
func (n *fakeNode) IsFounding() bool { return n.founding }

func (n *fakeNode) IsProvisional() bool { return false }
func (n *fakeNode) AwaitService(ctx context.Context) error {
	if n.awaitService != nil {
		return n.awaitService(ctx)
	}
	return n.CheckServing()
}

// Maintenance

func (n *fakeNode) Alarm(context.Context, *pb.AlarmRequest) ([]*pb.AlarmMember, error) {
	return n.alarms, n.err
}
func (n *fakeNode) Raised() []*pb.AlarmMember { return n.alarms }
func (n *fakeNode) Admit(_ context.Context, grows bool) error {
	if grows && len(n.alarms) > 0 {
		return rpctypes.ErrGRPCNoSpace
	}
	return nil
}
func (n *fakeNode) Quota() int64 { return n.quota }

func (n *fakeNode) KeyspacesAheadOfClock() []*clusterpb.KeyspaceAhead { return nil }
func (n *fakeNode) Defragment(_ context.Context, ks base.KeyspaceID) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.defragmented = append(n.defragmented, ks)
	return n.err
}

// HashKV returns its arguments.
func (n *fakeNode) HashKV(_ context.Context, ks base.KeyspaceID, revision int64) (*pb.HashKVResponse, error) {
	return &pb.HashKVResponse{
		Header:          &pb.ResponseHeader{Revision: fakeRevision},
		Hash:            uint32(ks),
		HashRevision:    revision,
		CompactRevision: 3,
	}, n.err
}
func (n *fakeNode) Check(
	context.Context,
	*clusterpb.CheckRequest,
	func(context.Context) *clusterpb.StatusResponse,
	func(*clusterpb.CheckResponse) error,
) error {
	return n.err
}
func (n *fakeNode) Snapshot(_ context.Context, w io.Writer) error {
	for range n.snapshotMiB {
		if _, err := w.Write(make([]byte, 1<<20)); err != nil {
			return err
		}
	}
	return n.err
}
func (n *fakeNode) SnapshotLocal(ctx context.Context, w io.Writer) error { return n.Snapshot(ctx, w) }
func (n *fakeNode) SaveCluster(ctx context.Context, _ []string, w io.Writer) error {
	return n.Snapshot(ctx, w)
}
func (n *fakeNode) Rediscover(context.Context, *clusterpb.RediscoverRequest) (*clusterpb.RediscoverResponse, error) {
	return &clusterpb.RediscoverResponse{}, n.err
}
func (n *fakeNode) Survey(context.Context) (*clusterpb.Survey, error) {
	return &clusterpb.Survey{}, n.err
}

// Store

func (n *fakeNode) LocalReplicas(_ context.Context, only base.RangeID) (out []*clusterpb.ReplicaStatus, err error) {
	for _, r := range n.replicas {
		if only == 0 || base.RangeID(r.Descriptor_.GetRangeId()) == only {
			out = append(out, r)
		}
	}
	return out, n.err
}
func (n *fakeNode) SupportEntries() []*clusterpb.SupportEntry { return nil }
func (n *fakeNode) Metrics() *clusterpb.StoreMetrics          { return &clusterpb.StoreMetrics{Syncs: 7} }
func (n *fakeNode) DiskUsage() (total, live int64)            { return 1000, 100 }

// Watches

func (n *fakeNode) Open(sink watch.Sink) (watch.Stream, error) {
	if n.open != nil {
		return n.open(sink), nil
	}
	if n.streams == nil {
		return nil, errors.New("fakeNode.streams is not set")
	}
	s := &fakeStream{Sink: sink, requests: make(chan string, 100), sent: make(chan int, 1000)}
	n.streams <- s
	return s, n.err
}

// fakeStream is a watch stream. It passes on what the server requests; the test sends the output.
type fakeStream struct {
	watch.Sink
	requests chan string // closed with the stream
	sent     chan int    // the arguments of Sent
}

func (s *fakeStream) Create(id int64, spec watchhub.Spec) {
	s.requests <- fmt.Sprintf(
		"create %d [%q,%q) from %d, keyspace %d, prev %v, no put %v, no delete %v, progress %v, fragment %v",
		id, spec.Start,
		spec.End, spec.From, spec.Keyspace, spec.PrevKV, spec.NoPut, spec.NoDelete, spec.Progress, spec.Fragment)
}
func (s *fakeStream) Cancel(id int64) { s.requests <- fmt.Sprint("cancel ", id) }
func (s *fakeStream) Progress()       { s.requests <- "progress" }
func (s *fakeStream) Sent(bytes int)  { s.sent <- bytes }
func (s *fakeStream) Close()          { close(s.requests) }

// newServer returns a server for n. It has the parts of n, unless n is no member yet.
func newServer(t testing.TB, n *fakeNode, cfg Config) *Server {
	t.Helper()
	cfg.Bootstrap, cfg.StatusTimeout = n, 2*time.Second
	s, err := NewServer(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Stop)
	if n.notMember == nil {
		s.Provide(n.parts(s))
	}
	return s
}

// connect serves s on l until the test ends, and returns a connection to it.
func connect(t testing.TB, s *Server, l net.Listener) *grpc.ClientConn {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	conn, err := membership.Dial(l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		s.Stop()
		if err := <-done; err != nil && !errors.Is(err, grpc.ErrServerStopped) { // stopped before it served
			t.Errorf("Serve: %v", err)
		}
	})
	return conn
}

// serveFake serves n until the test ends, and returns a connection to it.
func serveFake(t testing.TB, n *fakeNode) *grpc.ClientConn {
	t.Helper()
	return connect(t, newServer(t, n, Config{}), listen(t))
}

// listen returns a listener on a free port.
func listen(t testing.TB) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// sameStatus reports whether two errors reach a client as the same one.
func sameStatus(a, b error) bool {
	x, y := status.Convert(a), status.Convert(b)
	return x.Code() == y.Code() && x.Message() == y.Message()
}

// unavailable reports whether err is Unavailable, with a message that contains text.
func unavailable(err error, text string) bool {
	return status.Code(err) == codes.Unavailable && strings.Contains(status.Convert(err).Message(), text)
}

func (n *fakeNode) WantAllHealth(time.Duration) {}
