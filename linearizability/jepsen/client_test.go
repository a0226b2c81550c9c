package jepsen

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/linearizability"
)

// fakeNode is a node that stores keys in a map, and behaves as configured.
type fakeNode struct {
	etcdserverpb.UnimplementedKVServer
	address  string
	server   *grpc.Server
	data     *fakeData
	behavior atomic.Int32
	requests atomic.Int64
}

const (
	behaveNormally   = iota
	behaveLeaderless // returns an error: no leader
	behaveSilent     // executes requests, but never responds
)

// fakeData is the data shared by all nodes of a test.
type fakeData struct {
	mu       sync.Mutex
	revision int64
	keys     map[string]*mvccpb.KeyValue
}

func newFakes(t *testing.T, n int) []*fakeNode {
	t.Helper()
	data := &fakeData{revision: 1, keys: make(map[string]*mvccpb.KeyValue)}
	var out []*fakeNode
	for range n {
		l, err := net.Listen("tcp", freeport.Address(t))
		if err != nil {
			t.Fatal(err)
		}
		f := &fakeNode{address: l.Addr().String(), server: grpc.NewServer(), data: data}
		etcdserverpb.RegisterKVServer(f.server, f)
		go func() { _ = f.server.Serve(l) }() // it ends with the server
		t.Cleanup(f.server.Stop)
		out = append(out, f)
	}
	return out
}

func endpointsOf(fakes []*fakeNode) func() []string {
	return func() (out []string) {
		for _, f := range fakes {
			out = append(out, f.address)
		}
		return out
	}
}

func (f *fakeNode) Put(ctx context.Context, r *etcdserverpb.PutRequest) (*etcdserverpb.PutResponse, error) {
	f.requests.Add(1)
	if f.behavior.Load() == behaveLeaderless {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	f.data.mu.Lock()
	f.data.revision++
	rev := f.data.revision
	f.data.keys[string(r.Key)] = &mvccpb.KeyValue{
		Key:            r.Key,
		Value:          r.Value,
		ModRevision:    rev,
		CreateRevision: rev,
		Version:        1,
	}
	f.data.mu.Unlock()
	if f.behavior.Load() == behaveSilent {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &etcdserverpb.PutResponse{Header: &etcdserverpb.ResponseHeader{Revision: rev}}, nil
}

// Range returns the current keys, in pages.
func (f *fakeNode) Range(_ context.Context, r *etcdserverpb.RangeRequest) (*etcdserverpb.RangeResponse, error) {
	f.requests.Add(1)
	f.data.mu.Lock()
	defer f.data.mu.Unlock()
	out := &etcdserverpb.RangeResponse{Header: &etcdserverpb.ResponseHeader{Revision: f.data.revision}}
	for key := range sortedKeys(f.data.keys) {
		switch {
		case key != string(r.Key) && (key < string(r.Key) || key >= string(r.RangeEnd)):
		case r.Limit > 0 && int64(len(out.Kvs)) == r.Limit:
			out.More = true
			return out, nil
		default:
			out.Kvs = append(out.Kvs, f.data.keys[key])
		}
	}
	return out, nil
}

// counting is a workload of puts that counts their outcomes.
type counting struct {
	next, ended int
	clients     map[int]int
	outcomes    Counts
}

func (c *counting) Setup() []proto.Message {
	return []proto.Message{&etcdserverpb.PutRequest{Key: []byte("s000/counting/0"), Value: []byte("0")}}
}

func (c *counting) Next(client int, _ *base.Rand) proto.Message {
	c.next++
	c.clients[client]++
	return &etcdserverpb.PutRequest{Key: fmt.Appendf(nil, "s000/counting/%d", c.next%7), Value: fmt.Append(nil, c.next)}
}

func (c *counting) Ended(op *linearizability.Op) {
	c.ended++
	c.outcomes.count(op.Outcome)
}

func (c *counting) Final() []proto.Message {
	return []proto.Message{
		&etcdserverpb.RangeRequest{Key: []byte("s000/counting/"), RangeEnd: []byte("s000/counting0")},
	}
}

func (c *counting) Checkers() []linearizability.Checker { return nil }

func newLoad(t *testing.T, fakes []*fakeNode, w linearizability.Workload) *clientPool {
	t.Helper()
	rec, err := newRecorder(filepath.Join(t.TempDir(), "history"), noClock, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := rec.close(); err != nil {
			t.Error(err)
		}
	})
	return &clientPool{
		endpoints: endpointsOf(fakes),
		recorder:  rec,
		meter:     newMeter(time.Now()),
		lastID:    new(atomic.Int64),
		workloads: []*stageWorkload{{name: "counting", prefix: "s000/counting/", workload: w}},
	}
}

// Clients switch to other nodes if a node returns errors or does not respond. An error is recorded as Failed. A missing
// response is recorded as Unknown, and changes the client's number. Each request is sent once, recorded once, and
// reported to the workload once.
func TestClientsSwitchNodesAfterErrors(t *testing.T) {
	const clients = 6
	fakes := newFakes(t, 3)
	w := &counting{clients: make(map[int]int)}
	l := newLoad(t, fakes, w)
	ctx := t.Context()
	if err := l.setup(ctx); err != nil {
		t.Fatal(err)
	}
	stop, ended := make(chan struct{}), make(chan struct{})
	go func() { l.run(ctx, stop, clients, base.NewRand(1)); close(ended) }()
	await(t, l.recovered(clients))

	fakes[0].behavior.Store(behaveSilent)
	fakes[1].behavior.Store(behaveLeaderless)
	await(t, l.recovered(clients)) // only node 3 serves
	fakes[2].server.Stop()
	fakes[0].behavior.Store(behaveNormally)
	await(t, l.recovered(clients))
	if left := l.notRecovered(); left != 0 {
		t.Errorf("got %d clients without recovery, want 0", left)
	}
	close(stop)
	await(t, ended)
	if err := l.runFinalReads(ctx); err != nil {
		t.Fatal(err)
	}

	got := countOutcomes(l.recorder.history.Ops)
	if w.next != w.ended || w.outcomes.Unknown == 0 || w.outcomes.Failed == 0 || w.outcomes.OK == 0 {
		t.Errorf("got %d requests, %d ended, outcomes %+v; want all ended, and some of each outcome",
			w.next, w.ended, w.outcomes)
	}
	if got.Total() != w.ended+2 { // plus the setup and the final read
		t.Errorf("got %d operations in the history, want 2 more than the %d of the workload", got.Total(), w.ended)
	}
	if want := clients + w.outcomes.Unknown; len(w.clients) > want || len(w.clients) < want-clients {
		t.Errorf("got %d client numbers after %d unknown outcomes", len(w.clients), w.outcomes.Unknown)
	}
	var asked int64
	for _, f := range fakes {
		asked += f.requests.Load()
	}
	if asked > int64(got.Total()) {
		t.Errorf("got %d operations, but nodes received %d requests", got.Total(), asked)
	}
	last := l.recorder.history.Ops[got.Total()-1]
	if !last.Final || last.Outcome != linearizability.OK {
		t.Errorf("got last operation %+v, want a successful final read", last)
	}
	if open := l.recorder.carriedOver(); len(open) != w.outcomes.Unknown || writtenKeys(open).has("probe") {
		t.Errorf("got %d unfinished operations, want the %d with an unknown outcome", len(open), w.outcomes.Unknown)
	}
}

func await(t *testing.T, c <-chan struct{}) {
	t.Helper()
	select {
	case <-c:
	case <-time.After(30 * time.Second):
		t.Fatal("timeout after 30 s")
	}
}

// Without a running node, no operation may be recorded, since nothing was sent.
func TestClientsRecordNothingWithoutConnection(t *testing.T) {
	fakes := newFakes(t, 1)
	fakes[0].server.Stop()
	l := newLoad(t, fakes, &counting{clients: make(map[int]int)})
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if err := l.setup(ctx); err == nil {
		t.Error("setup without a running node succeeded")
	}
	l.run(ctx, nil, 2, base.NewRand(1))
	if n := len(l.recorder.history.Ops); n != 0 {
		t.Errorf("got %d recorded operations, want 0", n)
	}
}

func noClock() time.Duration { return 0 }
