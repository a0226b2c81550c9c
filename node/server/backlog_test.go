package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/node/membership"
)

// largeRouter answers every request with a new value of 1 MiB, except those for the key "small".
type largeRouter struct {
	*fakeNode
	reads, writes atomic.Int64
}

func largePair() *mvccpb.KeyValue {
	return &mvccpb.KeyValue{Key: []byte("k"), Value: make([]byte, 1<<20)}
}

func (r *largeRouter) Range(_ context.Context, _ base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if string(req.Key) == "small" {
		return &pb.RangeResponse{}, nil
	}
	defer r.reads.Add(1)
	return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{largePair()}}, nil
}

func (r *largeRouter) Page(
	ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest,
) (*pb.RangeResponse, []byte, error) {
	resp, err := r.Range(ctx, ks, req)
	return resp, nil, err
}

// serveLarge serves gRPC and HTTP from a largeRouter, and returns a client that reads its responses.
func serveLarge(t *testing.T) (r *largeRouter, address string, healthy pb.KVClient) {
	n := newFakeNode()
	r = &largeRouter{fakeNode: n}
	n.write = func(context.Context) (proto.Message, error) {
		defer r.writes.Add(1)
		return &pb.PutResponse{PrevKv: largePair()}, nil
	}
	s, err := NewServer(Config{Bootstrap: n})
	if err != nil {
		t.Fatal(err)
	}
	parts := n.parts(s)
	parts.Router = r
	s.Provide(parts)
	if _, err := s.EnableHTTP(func() error { return nil }, http.NotFoundHandler()); err != nil {
		t.Fatal(err)
	}
	l := listen(t)
	return r, l.Addr().String(), pb.NewKVClient(connect(t, s, smallBuffers{l}))
}

// smallBuffers keeps the kernel from taking a whole response.
type smallBuffers struct{ net.Listener }

func (l smallBuffers) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		err = c.(*net.TCPConn).SetWriteBuffer(128 << 10)
	}
	return c, err
}

// requestUnread makes calls on a connection whose flow control admits no response.
func requestUnread(t *testing.T, address string, calls int, method string, req proto.Message) {
	client := dialRaw(t, address, http2.Setting{ID: http2.SettingInitialWindowSize})
	message, err := proto.Marshal(req)
	client.must(err)
	message = append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	for range calls {
		client.must(client.WriteData(client.call(method), true, message))
	}
}

// awaitCount waits until a counter has reached want.
func awaitCount(t *testing.T, counter *atomic.Int64, want int) {
	t.Helper()
	tick, limit := time.NewTicker(10*time.Millisecond), time.After(testTimeout)
	defer tick.Stop()
	for counter.Load() < int64(want) {
		select {
		case <-tick.C:
		case <-limit:
			t.Fatalf("got %d requests, want %d", counter.Load(), want)
		}
	}
}

func TestUnreadResponsesUseLimitedMemory(t *testing.T) {
	const calls = 400
	get, put := &pb.RangeRequest{Key: []byte("k")}, &pb.PutRequest{Key: []byte("k"), PrevKv: true}
	for _, c := range []struct {
		name        string
		connections int
		method      string // empty: HTTP
		req         proto.Message
		limitMiB    int64
	}{
		{"gets", 1, pb.KV_Range_FullMethodName, get, 64},
		{"range streams", 1, pb.KV_RangeStream_FullMethodName, get, 64},
		{"puts", 1, pb.KV_Put_FullMethodName, put, 200},
		{"gets on many connections", calls, pb.KV_Range_FullMethodName, get, 200},
		{"gets over HTTP", calls, "", nil, 250},
	} {
		t.Run(c.name, func(t *testing.T) {
			router, address, healthy := serveLarge(t)
			before := liveBytes()
			for range c.connections {
				if c.method != "" {
					requestUnread(t, address, calls/c.connections, c.method, c.req)
					continue
				}
				const request = "POST /v3/kv/range HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 14\r\n\r\n"
				dialAndSend(t, address, request+`{"key":"aw=="}`)
			}
			if c.req == put {
				awaitCount(t, &router.writes, calls)
			} else {
				awaitCount(t, &router.reads, calls)
			}
			// On a busy machine, many handlers may have their response, and not have asked for room yet. They get less
			// time than the node takes to disconnect the client, which would also free the memory.
			grown, settled := (liveBytes()-before)>>20, time.Now().Add(stallTimeout/3)
			for grown > c.limitMiB && time.Now().Before(settled) {
				grown = (liveBytes() - before) >> 20
			}
			if grown > c.limitMiB {
				t.Errorf("%d unread responses of 1 MiB take %d MiB, want at most %d", calls, grown, c.limitMiB)
			}
			key := "k"
			if c.connections > 1 {
				key = "small" // a large response would wait its turn
			}
			if _, err := healthy.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)}); err != nil {
				t.Errorf("get of another client: %v", err)
			}
			if n := router.writes.Load(); n > calls {
				t.Errorf("%d puts were written %d times", calls, n)
			}
		})
	}
}

func TestStalledConnectionsAreClosedWhenOthersWait(t *testing.T) {
	const connections, calls = 5, 40 // together above the limit of the node
	router, address, healthy := serveLarge(t)
	get := &pb.RangeRequest{Key: []byte("k")}
	for range connections {
		requestUnread(t, address, calls, pb.KV_Range_FullMethodName, get)
	}
	awaitCount(t, &router.reads, connections*calls)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	if _, err := healthy.Range(ctx, get); err != nil {
		t.Errorf("get of a client that reads: %v", err)
	}
}

// Each client gets more than the limit of a connection, and all together more than that of the node.
func TestClientsThatReadGetAllResponses(t *testing.T) {
	const calls = 50
	_, address, _ := serveLarge(t)
	conn, err := membership.Dial(address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	kv, get, want := pb.NewKVClient(conn), &pb.RangeRequest{Key: []byte("k")}, largePair().Value
	checked := func(value []byte, err error) error {
		if err == nil && !bytes.Equal(value, want) {
			return fmt.Errorf("got a wrong value of %d bytes", len(value))
		}
		return err
	}
	var clients errgroup.Group
	for range calls {
		clients.Go(func() error {
			resp, err := kv.Range(ctx, get)
			if err != nil {
				return err
			}
			return checked(resp.Kvs[0].Value, nil)
		})
		clients.Go(func() error {
			resp, err := kv.Put(ctx, &pb.PutRequest{Key: get.Key, PrevKv: true})
			return checked(resp.GetPrevKv().GetValue(), err)
		})
		clients.Go(func() error {
			stream, err := kv.RangeStream(ctx, get)
			if err != nil {
				return err
			}
			resp, err := stream.Recv()
			if err != nil {
				return err
			}
			return checked(resp.RangeResponse.Kvs[0].Value, nil)
		})
	}
	web := &http.Client{Transport: &http.Transport{}, Timeout: testTimeout}
	defer web.CloseIdleConnections()
	for range 15 {
		resp, err := web.Post("http://"+address+"/v3/kv/range", "", strings.NewReader(`{"key":"aw=="}`))
		if err != nil {
			t.Fatal(err)
		}
		if n, err := io.Copy(io.Discard, resp.Body); err != nil || n < 1<<20 {
			t.Errorf("get over HTTP: got %d bytes and %v, want the value", n, err)
		}
		_ = resp.Body.Close()
	}
	if err := clients.Wait(); err != nil {
		t.Error(err)
	}
}

// Clients that have filled the backlog of the node must not delay those on other connections for long.
func TestFullBacklogDoesNotHoldUpOtherClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newTestGate(nil).backlog
		var slow []*connBudget
		for {
			r := b.newConnBudget(nil, false) // closing it panics
			if !tryHold(r, responseWeightMax) {
				break
			}
			slow = append(slow, r)
		}
		other := b.newConnBudget(nil, false)
		if !tryHold(other, 100<<10) {
			t.Error("a response of 100 KiB has to wait, want it sent at once")
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		go func() {
			for ; ctx.Err() == nil; time.Sleep(300 * time.Millisecond) {
				for _, r := range slow {
					r.recordProgress()
				}
			}
		}()
		if err := (&reservation{budget: other}).hold(ctx, responseWeightMax); err != nil {
			t.Errorf("large response beside clients on slow links: got %v, want room", err)
		}
		time.Sleep(stallTimeout)
		for _, r := range append(slow, other) {
			r.release(r.claimFor(responseWeightMax / 2))
			r.close()
		}
		if b.memory.Stats().Held != 0 {
			t.Error("the node lacks room after all connections were closed")
		}
	})
}

// Only a part of many stalled clients has room at a time, so closing them all takes many times stallTimeout.
func TestNewResponseDoesNotWaitBehindAllStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newTestGate(nil).backlog
		for range 1000 {
			socket := &closingConn{}
			socket.receiver = b.newConnBudget(socket, false)
			if r := socket.receiver; !tryHold(r, 1<<20) {
				go func() { _ = (&reservation{budget: r}).hold(t.Context(), 1<<20) }() // fails when the test ends
			}
		}
		time.Sleep(stallTimeout + time.Second)
		for range 100 {
			r := b.newConnBudget(nil, false)
			if !tryHold(r, 1<<20) {
				t.Fatal("the response of another client has to wait, want it sent at once")
			}
			r.release(r.claimFor(1 << 20))
		}
	})
}

// Large responses count with their whole size, and continue to count while their clients read slowly.
func TestSlowClientsHoldLimitedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 30 << 20
		b := newTestGate(nil).backlog
		var admitted atomic.Int64
		var slow []*connBudget
		for range 100 {
			r := b.newConnBudget(nil, false)
			slow = append(slow, r)
			go func() {
				if (&reservation{budget: r}).hold(t.Context(), size) == nil {
					admitted.Add(size)
				}
			}()
		}
		for range 60 {
			time.Sleep(time.Second)
			for _, r := range slow {
				r.recordProgress()
			}
		}
		if got, limit := admitted.Load(), int64(memory.DefaultLimit/4); got == 0 || got > limit {
			t.Errorf("slow clients hold %d bytes, want between 1 and %d", got, limit)
		}
	})
}

func newTestGate(a Acceptor) connGate {
	return newConnGate(a, memory.NewBudget(memory.DefaultLimit), slog.New(slog.DiscardHandler))
}

// tryHold adds an unread response to a connection, if that needs no wait.
func tryHold(r *connBudget, size int) bool {
	room := reservation{budget: r}
	defer room.Cancel()
	defer room.attach(nil)
	return room.tryHold(size)
}

// closingConn frees its room when it is closed, as the server of a connection does.
type closingConn struct {
	net.Conn
	receiver *connBudget
}

func (c *closingConn) RemoteAddr() net.Addr { return &net.TCPAddr{} }

func (c *closingConn) Close() error {
	c.receiver.close()
	return nil
}
