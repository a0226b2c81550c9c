package batch

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/base"
)

// node serves puts, whose keys are commands such as "sleep 1s". It is connected to a client with a Sender.
type node struct {
	pb.UnimplementedKVServer
	batchpb.UnimplementedBatchServer
	t         *testing.T
	server    *Server
	budget    *semaphore.Weighted
	accepting context.Context
	stop      context.CancelFunc
	conn      *grpc.ClientConn
	sender    *Sender

	serve    func(batchpb.Batch_CallsServer) error // tests replace it to act as a proxy
	sendGate atomic.Pointer[chan struct{}]         // if set, the client's messages wait until it is closed
	isSlow   atomic.Bool                           // the link carries 1 MB/s in each direction

	batched                                    atomic.Uint64
	puts, running, streams, openStreams, sends atomic.Int64
}

func newNode(t *testing.T) *node {
	n := &node{t: t, budget: semaphore.NewWeighted(ConnectionBytes)}
	n.server, n.sender = NewServer(n, nil /* interceptor */, encoding.GetCodecV2("proto")), NewSender(2, &n.batched)
	n.accepting, n.stop = context.WithCancel(t.Context())
	n.serve = func(stream batchpb.Batch_CallsServer) error { return n.server.Serve(n.accepting, stream, n.budget) }
	return n
}

// withNode runs a test in virtual time, and then checks that neither end has retained anything.
func withNode(t *testing.T, test func(*testing.T, *node)) {
	synctest.Test(t, func(t *testing.T) {
		n, listener := newNode(t), bufconn.Listen(1<<20)
		server := grpc.NewServer(grpc.ForceServerCodecV2(Codec{n.server.codec}))
		pb.RegisterKVServer(server, n)
		batchpb.RegisterBatchServer(server, n)
		go func() { _ = server.Serve(link{listener, n}) }() // fails only at the stop
		defer server.Stop()
		var err error
		n.conn, err = grpc.NewClient("passthrough:///node", grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithContextDialer(link{listener, n}.dial),
			grpc.WithUnaryInterceptor(n.sender.Intercept), grpc.WithStreamInterceptor(n.gateStream))
		must(t, err)
		defer n.conn.Close()
		test(t, n)
		pass(answerTimeout + minPause)
		want(t, "open streams at the end", n.openStreams.Load(), 0)
		n.sender.mu.Lock()
		defer n.sender.mu.Unlock()
		want(t, "lanes at the end", len(n.sender.lanes)+n.sender.freshLanes, 0)
		want(t, "the budget is free at the end", n.budget.TryAcquire(ConnectionBytes), true)
	})
}

func (n *node) Calls(stream batchpb.Batch_CallsServer) error {
	n.streams.Add(1)
	n.openStreams.Add(1)
	defer n.openStreams.Add(-1)
	return n.serve(stream)
}

func (n *node) Put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	n.puts.Add(1)
	n.running.Add(1)
	defer n.running.Add(-1)
	value := req.Key
	switch command, argument, _ := strings.Cut(string(req.Key), " "); command {
	case "sleep":
		duration, _ := time.ParseDuration(argument)
		select {
		case <-time.After(duration):
		case <-ctx.Done():
			return nil, status.FromContextError(ctx.Err()).Err()
		}
	case "forbidden":
		return nil, status.Error(codes.PermissionDenied, "not UTF-8: \xff")
	case "large":
		value = largeValue()
	case "describe":
		headers, _ := metadata.FromIncomingContext(ctx)
		deadline, _ := ctx.Deadline()
		value = fmt.Append(nil, headers["token"], headers[base.RouteHeader], time.Until(deadline))
		_ = grpc.SetTrailer(ctx, metadata.Pairs(base.RouteTrailer, argument)) // the test checks the trailer
	}
	return &pb.PutResponse{PrevKv: &mvccpb.KeyValue{Value: value}}, nil
}

func largeValue() []byte { return bytes.Repeat([]byte("1234567"), 300_000) }

type gatedStream struct {
	grpc.ClientStream
	node *node
}

func (n *node) gateStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return gatedStream{stream, n}, err
}

func (s gatedStream) SendMsg(m any) error {
	s.node.sends.Add(1)
	if gate := s.node.sendGate.Load(); gate != nil {
		<-*gate
	}
	return s.ClientStream.SendMsg(m)
}

// holdSends delays the client's messages, as a slow link does.
func (n *node) holdSends() (release func()) {
	gate := make(chan struct{})
	n.sendGate.Store(&gate)
	return func() { close(gate) }
}

// outcome is what a caller learns about a put.
type outcome struct {
	value string
	code  codes.Code
	sent  bool
}

func succeeded(value string) outcome { return outcome{value: value, sent: true} }

// put starts a put, and returns when all goroutines wait.
func (n *node) put(ctx context.Context, key string, opts ...grpc.CallOption) <-chan outcome {
	done := make(chan outcome, 1)
	go func() {
		var from peer.Peer
		opts = append(opts, grpc.Peer(&from))
		resp, err := pb.NewKVClient(n.conn).Put(ctx, &pb.PutRequest{Key: []byte(key)}, opts...)
		done <- outcome{string(resp.GetPrevKv().GetValue()), status.Code(err), from.Addr != nil}
	}()
	synctest.Wait()
	return done
}

// startBatching makes two unary puts that take a second. Meanwhile, puts with the same headers go into batches.
func (n *node) startBatching(ctx context.Context) {
	n.put(ctx, "sleep 1s")
	n.put(ctx, "sleep 1s")
}

// load makes puts of 100 ms from three goroutines, and returns the number that failed.
func (n *node) load(duration time.Duration) int64 {
	var failed atomic.Int64
	var callers sync.WaitGroup
	for range 3 {
		callers.Go(func() {
			req := &pb.PutRequest{Key: []byte("sleep 100ms")}
			for start := time.Now(); time.Since(start) < duration; {
				if _, err := pb.NewKVClient(n.conn).Put(n.t.Context(), req); err != nil {
					failed.Add(1)
				}
			}
		})
		pass(time.Millisecond)
	}
	callers.Wait()
	return failed.Load()
}

// endStreamsAfter acts as a proxy that ends each stream with an error.
func (n *node) endStreamsAfter(age time.Duration, err error) {
	serve := n.serve
	n.serve = func(stream batchpb.Batch_CallsServer) error {
		go func() { _ = serve(stream) }() // the proxy replaces the error
		<-time.After(age)
		return err
	}
}

// pass advances the virtual time.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func want[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %.200s, want %.200s", what, fmt.Sprintf("%+v", got), fmt.Sprintf("%+v", want))
	}
}

func TestLoneCallsStayUnary(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		for range 3 {
			want(t, "put", <-n.put(t.Context(), "a"), succeeded("a"))
		}
		want(t, "streams", n.streams.Load(), 0)
	})
}

func TestWaitingCallsShareAMessage(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		start, before, release := time.Now(), n.sends.Load(), n.holdSends()
		var puts []<-chan outcome
		for i := range 100 {
			puts = append(puts, n.put(t.Context(), strconv.Itoa(i)))
		}
		release()
		for i, put := range puts {
			want(t, "put", <-put, succeeded(strconv.Itoa(i)))
		}
		want(t, "batched calls", n.batched.Load(), 100)
		want(t, "messages", n.sends.Load()-before, 2)
		want(t, "delay", time.Since(start), 0)
	})
}

func TestEachCallHasItsHeadersDeadlineAndTrailer(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		for _, token := range []string{"alice", "bob"} {
			ctx := metadata.AppendToOutgoingContext(t.Context(), "token", token)
			n.startBatching(metadata.AppendToOutgoingContext(ctx, base.RouteHeader, "first"))
			for i, route := range []string{"4.1", "4.1", "5.2", ""} {
				ctx, cancel := context.WithTimeout(ctx, time.Duration(i+1)*time.Second)
				defer cancel()
				var trailer metadata.MD
				ctx = metadata.AppendToOutgoingContext(ctx, base.RouteHeader, route)
				want(t, "put", <-n.put(ctx, "describe "+route, grpc.Trailer(&trailer)),
					succeeded(fmt.Sprintf("[%s] [%s] %ds", token, route, i+1)))
				want(t, "trailer", strings.Join(trailer[base.RouteTrailer], ","), route)
			}
		}
		want(t, "batched calls", n.batched.Load(), 8)
	})
}

func TestLargeRequestsAndUnknownOptionsStayUnary(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		key := strings.Repeat("k", maxRequestBytes)
		want(t, "large put", <-n.put(t.Context(), key), succeeded(key))
		want(t, "put with an option", <-n.put(t.Context(), "a", grpc.Header(new(metadata.MD))), succeeded("a"))
		want(t, "batched calls", n.batched.Load(), 0)
		want(t, "largest put of a batch", <-n.put(t.Context(), key[3:]), succeeded(key[3:]))
		want(t, "batched calls", n.batched.Load(), 1)
	})
}

func TestResponseAboveTheLimitFailsAlone(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		want(t, "put with a low limit", <-n.put(t.Context(), "large", grpc.MaxCallRecvMsgSize(1<<20)),
			outcome{code: codes.ResourceExhausted, sent: true})
		want(t, "next put", <-n.put(t.Context(), "large"), succeeded(string(largeValue())))
		want(t, "batched calls", n.batched.Load(), 2)
	})
}

func TestCancellationEndsOnlyItsCall(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		ctx, cancel := context.WithCancel(t.Context())
		sent, release := n.put(ctx, "sleep 1h"), n.holdSends()
		other, queued := n.put(t.Context(), "sleep 1m"), n.put(ctx, "sleep 1h")
		cancel()
		want(t, "put that was sent", <-sent, outcome{code: codes.Canceled, sent: true})
		want(t, "put that was queued", <-queued, outcome{code: codes.Canceled})
		release()
		pass(time.Second)
		want(t, "running puts", n.running.Load(), 1)
		want(t, "other put, which outlasts closingAge", <-other, succeeded("sleep 1m"))
		want(t, "executed puts", n.puts.Load(), 4)
	})
}

func TestBrokenStreamReportsWritesTruthfully(t *testing.T) {
	for _, end := range []error{nil, status.Error(codes.PermissionDenied, ""), status.Error(codes.Unimplemented, "")} {
		withNode(t, func(t *testing.T, n *node) {
			n.endStreamsAfter(time.Millisecond, end)
			n.startBatching(t.Context())
			executed, release := n.put(t.Context(), "sleep 1s"), n.holdSends()
			onItsWay, queued := n.put(t.Context(), "a"), n.put(t.Context(), "b")
			inDoubt := outcome{code: codes.Unavailable, sent: true}
			want(t, "put that was executed", <-executed, inDoubt)
			want(t, "put that was on its way", <-onItsWay, inDoubt)
			want(t, "put that was queued", <-queued, succeeded("b"))
			release()
			synctest.Wait()
			want(t, "executed puts", n.puts.Load(), 4)
		})
	}
}

func TestClosedStreamExecutesEachCallOnce(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		start, accepted, release := time.Now(), n.put(t.Context(), "sleep 1s"), n.holdSends()
		onItsWay, queued := n.put(t.Context(), "a"), n.put(t.Context(), "b")
		n.stop()
		want(t, "put that was on its way", <-onItsWay, succeeded("a"))
		want(t, "put that was queued", <-queued, succeeded("b"))
		want(t, "their delay", time.Since(start), 0)
		release()
		want(t, "put that was accepted", <-accepted, succeeded("sleep 1s"))
		want(t, "executed puts", n.puts.Load(), 5)
		want(t, "batched calls", n.batched.Load(), 1)
	})
}

func TestCallsAboveTheBudgetBecomeUnary(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		const taken = ConnectionBytes - streamCostBytes - 4*callCostBytes
		must(t, n.budget.Acquire(t.Context(), taken))
		defer n.budget.Release(taken)
		n.startBatching(t.Context())
		_, err := Open(t.Context(), n.conn)
		want(t, "second stream", status.Code(err), codes.ResourceExhausted)
		var puts []<-chan outcome
		for range 10 {
			puts = append(puts, n.put(t.Context(), "sleep 1s"))
		}
		for _, put := range puts {
			want(t, "put", <-put, succeeded("sleep 1s"))
		}
		want(t, "executed puts", n.puts.Load(), 12)
		want(t, "batched calls", n.batched.Load(), 3)
	})
}

func TestStreamsAreRenewedWithoutAGap(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		want(t, "failed puts", n.load(9*renewalAge/2), 0)
		want(t, "streams", n.streams.Load(), 5)
		want(t, "open streams", n.openStreams.Load(), 1)
		// At each renewal, one put can find the old stream closed.
		if unary := n.puts.Load() - int64(n.batched.Load()); unary > 2+4 {
			t.Errorf("got %d unary puts, want at most 6", unary)
		}
		pass(closingAge)
		want(t, "open streams of an idle client", n.openStreams.Load(), 0)
	})
}

func TestRefusedStreamsFailAndDelayNoCall(t *testing.T) {
	for _, serve := range []func(batchpb.Batch_CallsServer) error{
		batchpb.UnimplementedBatchServer{}.Calls,
		func(batchpb.Batch_CallsServer) error { return nil },
		func(stream batchpb.Batch_CallsServer) error { // a proxy that waits for the whole request
			<-stream.Context().Done()
			return nil
		},
	} {
		withNode(t, func(t *testing.T, n *node) {
			n.serve = serve
			want(t, "failed puts", n.load(5*time.Second), 0)
			want(t, "executed puts", n.puts.Load(), 150)
			want(t, "streams", n.streams.Load(), 1)
		})
	}
}

func TestPauseDoublesWhileStreamsBreak(t *testing.T) {
	for _, breaksBeforeAnswer := range []bool{false, true} {
		withNode(t, func(t *testing.T, n *node) {
			if breaksBeforeAnswer {
				n.serve = batchpb.UnimplementedBatchServer{}.Calls
			}
			n.endStreamsAfter(time.Millisecond, status.Error(codes.Internal, "reset"))
			var opened []int
			for second := range 100 {
				n.startBatching(t.Context())
				if n.streams.Load() > int64(len(opened)) {
					opened = append(opened, second)
				}
				pass(time.Second)
			}
			if want := []int{0, 11, 32, 73}; !slices.Equal(opened, want) {
				t.Errorf("streams were opened in the seconds %v, want %v", opened, want)
			}
		})
	}
}

func TestStreamsOfAClientAreLimited(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		for i := range 2 * maxLanes {
			n.startBatching(metadata.AppendToOutgoingContext(t.Context(), "token", strconv.Itoa(i)))
		}
		want(t, "streams", n.streams.Load(), maxLanes)
	})
}

// measuredStream counts the bytes of a stream's request body.
type measuredStream struct {
	batchpb.Batch_CallsServer
	bytes int
}

func (s *measuredStream) Recv() (*batchpb.CallsRequest, error) {
	const prefixBytes = 5
	message, err := s.Batch_CallsServer.Recv()
	s.bytes += prefixBytes + len(encode(message))
	return message, err
}

func TestStreamsStayBelowTheBodyLimitOfProxies(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		serve := n.serve
		n.serve = func(stream batchpb.Batch_CallsServer) error {
			measured := &measuredStream{Batch_CallsServer: stream}
			err := serve(measured)
			if measured.bytes > 1<<20 {
				t.Errorf("a stream carried %d bytes, want at most 1 MiB", measured.bytes)
			}
			return err
		}
		n.startBatching(t.Context())
		key := strings.Repeat("k", 10_000)
		for range 300 {
			want(t, "put", <-n.put(t.Context(), key), succeeded(key))
		}
		if batched := n.batched.Load(); batched < 300-3 { // at each renewal, one put can find the old stream closed
			t.Errorf("got %d batched puts, want at least 297", batched)
		}
		defer n.holdSends()() // now no stream can replace the current one
		for range 150 {
			n.put(t.Context(), key)
		}
	})
}
