package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/node/membership"
)

// newBatchServer returns a server with HTTP, as a node has. Only then do connections get budgets.
func newBatchServer(t *testing.T, n *fakeNode) *Server {
	s := newServer(t, n, Config{})
	if _, err := s.EnableHTTP(func() error { return nil }, http.NotFoundHandler()); err != nil {
		t.Fatal(err)
	}
	return s
}

func openBatches(t *testing.T, conn *grpc.ClientConn) *batch.Stream {
	t.Helper()
	stream, err := batch.Open(t.Context(), conn)
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

func putInBatch(ctx context.Context, stream *batch.Stream, key string) error {
	return stream.Invoke(ctx, pb.KV_Put_FullMethodName, &pb.PutRequest{Key: []byte(key)}, &pb.PutResponse{})
}

func TestBatchedCallsAreCountedLikeUnaryOnes(t *testing.T) {
	n := newFakeNode()
	n.response = &pb.PutResponse{}
	s := newBatchServer(t, n)
	conn := connect(t, s, listen(t))
	stream := openBatches(t, conn)
	var wantSent uint64
	for _, key := range []string{"k", ""} {
		resp, want := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte(key)})
		wantSent += 2 * uint64(proto.Size(resp))
		if got := putInBatch(t.Context(), stream, key); !sameStatus(got, want) {
			t.Errorf("put of %q: got %v, want %v", key, got, want)
		}
	}
	counts := s.CallCounts()
	if c := counts[len(counts)-1]; c.Method != "Put" || c.Ended[codes.OK] != 2 || c.Ended[codes.InvalidArgument] != 2 {
		t.Errorf("got %+v, want two puts that succeeded and two that failed", c)
	}
	if received, sent := s.Traffic(); received != 6 || sent != wantSent {
		t.Errorf("got %d bytes from clients and %d to them, want 6 and %d", received, sent, wantSent)
	}
}

func TestGracefulStopAnswersBatchedCallsAndEndsIdleStreams(t *testing.T) {
	n := newFakeNode()
	held, s := holdWrite(n), newBatchServer(t, n)
	conn := connect(t, s, listen(t))
	idle, busy, put := openBatches(t, conn), openBatches(t, conn), make(chan error, 1)
	go func() { put <- putInBatch(t.Context(), busy, "k") }()
	<-held.started
	stopped := stop(s)
	if err := idle.Wait(); err != nil {
		t.Errorf("idle stream: got %v, want no error", err)
	}
	close(held.respond)
	if err := <-put; err != nil {
		t.Errorf("put during the stop: got %v, want no error", err)
	}
	<-stopped
}

// Servers stop one after the other while a client keeps them busy, so requests are at every step when a stop begins.
func TestGracefulStopsFailNoBatchedWrite(t *testing.T) {
	var written, acknowledged atomic.Int64
	var servers []*Server
	var endpoints []string
	for range 8 {
		n, l := newFakeNode(), listen(t)
		n.write = func(context.Context) (proto.Message, error) {
			written.Add(1)
			return &pb.PutResponse{}, nil
		}
		s := newBatchServer(t, n)
		connect(t, s, l)
		servers, endpoints = append(servers, s), append(endpoints, l.Addr().String())
	}
	cl, err := client.New(client.Config{Endpoints: endpoints, RequestTimeout: testTimeout})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()
	var done atomic.Bool
	var writers sync.WaitGroup
	for range 64 {
		writers.Go(func() {
			for ; !done.Load(); acknowledged.Add(1) {
				if _, err := cl.Put(t.Context(), "k", nil); err != nil {
					t.Errorf("put: %v", err)
				}
			}
		})
	}
	for _, s := range servers[1:] {
		awaitCount(t, &written, int(written.Load())+1000)
		s.GracefulStop()
	}
	done.Store(true)
	writers.Wait()
	if written.Load() != acknowledged.Load() || cl.Stats().Batched == 0 {
		t.Errorf("got %d writes for %d puts, and %+v", written.Load(), acknowledged.Load(), cl.Stats())
	}
}

func TestUnreadBatchesUseLimitedMemory(t *testing.T) {
	const largeCalls, limitMiB = 400, 100
	router, address, healthy := serveLarge(t)
	before := liveBytes()
	raw := dialRaw(t, address, http2.Setting{ID: http2.SettingInitialWindowSize})
	id := raw.call(batchpb.Batch_Calls_FullMethodName)
	encode := func(m proto.Message) []byte {
		encoded, err := proto.Marshal(m)
		raw.must(err)
		return encoded
	}
	window := memory.RequestWindowBytes - 1
	send := func(call *batchpb.Call, count int) {
		message := encode(&batchpb.CallsRequest{Calls: bytes.Repeat(protowire.AppendBytes(nil, encode(call)), count)})
		prefix := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
		for window -= len(prefix) + len(message); window < 0; {
			frame, err := raw.ReadFrame()
			raw.must(err)
			if update, ok := frame.(*http2.WindowUpdateFrame); ok && update.StreamID == id {
				window += int(update.Increment)
			}
		}
		raw.must(raw.WriteData(id, false, append(prefix, message...)))
	}
	get := &pb.RangeRequest{Key: []byte("k")}
	send(&batchpb.Call{Method: batchpb.Method_METHOD_RANGE, Request: encode(get)}, largeCalls)
	for range 60 {
		send(&batchpb.Call{}, 16_000) // each such call has one byte, and gets an error
	}
	raw.sync()
	awaitCount(t, &router.reads, largeCalls)
	grown, settled := (liveBytes()-before)>>20, time.Now().Add(stallTimeout/3) // as in the test of unary calls
	for grown > limitMiB && time.Now().Before(settled) {
		grown = (liveBytes() - before) >> 20
	}
	t.Logf("the unread results take %d MiB", grown)
	if grown > limitMiB {
		t.Errorf("want at most %d MiB", limitMiB)
	}
	if _, err := healthy.Range(t.Context(), get); err != nil {
		t.Errorf("get of another client: %v", err)
	}
}

// Both the results that are read and those that are abandoned exceed the room of a connection.
func TestBatchedResultsFreeTheirRoom(t *testing.T) {
	_, address, _ := serveLarge(t)
	conn, err := membership.Dial(address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	stream, get := openBatches(t, conn), &pb.RangeRequest{Key: []byte("k")}
	for _, limit := range []int{1, 2 << 20} {
		var gets errgroup.Group
		for range 50 {
			gets.Go(func() error {
				return stream.Invoke(ctx, pb.KV_Range_FullMethodName, get, &pb.RangeResponse{},
					grpc.MaxCallRecvMsgSize(limit))
			})
		}
		if err := gets.Wait(); (err != nil) != (limit == 1) {
			t.Errorf("gets with a limit of %d bytes: got the error %v", limit, err)
		}
	}
}
