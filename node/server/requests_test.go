package server

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/net/http2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/transport/checksum"
)

// serveSmall serves gRPC and HTTP with the smallest budget, in which 1 MiB of large requests may run.
func serveSmall(t *testing.T, n *fakeNode) (budget *memory.Budget, address string, kv pb.KVClient) {
	budget = memory.NewBudget(memory.MinLimit)
	s := newServer(t, n, Config{Budget: budget})
	if _, err := s.EnableHTTP(func() error { return nil }, http.NotFoundHandler()); err != nil {
		t.Fatal(err)
	}
	l := listen(t)
	return budget, l.Addr().String(), pb.NewKVClient(connect(t, s, l))
}

func putOfSize(ctx context.Context, kv pb.KVClient, bytes int) error {
	_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, bytes)})
	return err
}

// awaitRequests waits until the statistics of the requests satisfy a condition.
func awaitRequests(t *testing.T, budget *memory.Budget, what string, holds func(memory.IntakeStats) bool) {
	t.Helper()
	for limit := time.After(testTimeout); !holds(budget.Stats().Requests); {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-limit:
			t.Fatalf("got %+v, want %s", budget.Stats().Requests, what)
		}
	}
}

func TestLargeRequestsWaitWhileSmallerOnesPass(t *testing.T) {
	const crowd, running = 20, 1
	n := newFakeNode()
	var writes atomic.Int64
	unblock := make(chan struct{})
	n.write = func(context.Context) (proto.Message, error) {
		if writes.Add(1) <= running {
			<-unblock
		}
		return &pb.PutResponse{}, nil
	}
	budget, _, kv := serveSmall(t, n)
	results := make(chan error, crowd)
	for range crowd {
		go func() { results <- putOfSize(t.Context(), kv, 1_000_000) }()
	}
	awaitCount(t, &writes, running)
	awaitRequests(t, budget, "a line", func(s memory.IntakeStats) bool { return s.Waits >= crowd-running })

	ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
	defer cancel()
	if err := errors.Join(putOfSize(ctx, kv, 10), putOfSize(ctx, kv, 50_000)); err != nil {
		t.Errorf("smaller requests on the same connection: %v", err)
	}
	if err := putOfSize(ctx, kv, 1_000_000); !errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		t.Errorf("a large request with a deadline: got %v, want a refusal before the deadline", err)
	}
	if got := writes.Load(); got != running+2 {
		t.Errorf("got %d writes, want %d large one and 2 smaller ones", got, running)
	}

	close(unblock)
	for range crowd {
		if err := <-results; err != nil {
			t.Errorf("a request that has waited: %v", err)
		}
	}
	awaitRequests(t, budget, "no room held", func(s memory.IntakeStats) bool { return s.Held == 0 })
}

func TestCrowdOfSmallRequestsIsLimited(t *testing.T) {
	const crowd, limitOfConnection = 1000, 384
	n := newFakeNode()
	var writes atomic.Int64
	unblock := make(chan struct{})
	n.write = func(context.Context) (proto.Message, error) {
		if writes.Add(1) <= limitOfConnection {
			<-unblock
		}
		return &pb.PutResponse{}, nil
	}
	_, address, kv := serveSmall(t, n)
	results := make(chan error, crowd)
	for range crowd {
		go func() { results <- putOfSize(t.Context(), kv, 10) }()
	}
	for range crowd - limitOfConnection {
		if err := <-results; !errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
			t.Fatalf("a request above the limit: got %v, want a refusal", err)
		}
	}
	awaitCount(t, &writes, limitOfConnection)

	other, err := dial.Direct(address)
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	if err := putOfSize(t.Context(), pb.NewKVClient(other), 10); err != nil {
		t.Errorf("a request of another connection: %v", err)
	}

	close(unblock)
	for range limitOfConnection {
		if err := <-results; err != nil {
			t.Errorf("a request that was admitted: %v", err)
		}
	}
	if err := putOfSize(t.Context(), kv, 10); err != nil {
		t.Errorf("a request after the crowd: %v", err)
	}
}

func TestStalledSendersMakeWay(t *testing.T) {
	const senders, size = 20, 1 << 20 // together more than may be received, or set aside
	for name, stall := range map[string]func(t *testing.T, address string) net.Conn{
		"gRPC": func(t *testing.T, address string) net.Conn {
			client := dialRaw(t, address)
			prefix := binary.BigEndian.AppendUint32([]byte{0}, size)
			client.must(client.WriteData(client.call(pb.KV_Put_FullMethodName), false, prefix))
			return client.conn
		},
		"HTTP": func(t *testing.T, address string) net.Conn {
			return dialAndSend(t, address,
				fmt.Sprintf("POST /v3/kv/put HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n{", address, size))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := newFakeNode()
			n.response = &pb.PutResponse{}
			budget, address, kv := serveSmall(t, n)
			var conns []net.Conn
			for range senders {
				conns = append(conns, stall(t, address))
			}
			awaitRequests(t, budget, "a line", func(s memory.IntakeStats) bool { return s.Waits > 0 })
			ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
			defer cancel()
			if err := putOfSize(ctx, kv, size); err != nil {
				t.Errorf("a request behind stalled ones: %v", err)
			}
			awaitRequests(t, budget, "refusals", func(s memory.IntakeStats) bool { return s.Refused > 0 })
			for _, conn := range conns {
				_ = conn.Close()
			}
			awaitRequests(t, budget, "no room held", func(s memory.IntakeStats) bool { return s.Held == 0 })
		})
	}
}

// An empty comparison takes two bytes on the wire, and over a hundred in memory.
func TestTransactionWithCountlessPartsIsNotDecoded(t *testing.T) {
	encoded := []byte(strings.Repeat("\x0a\x00", 2_000_000))
	req := &pb.TxnRequest{}
	req.ProtoReflect().SetUnknown(encoded)
	_, _, kv := serveSmall(t, newFakeNode())
	before := allocatedBytes()
	if _, err := kv.Txn(t.Context(), req); !errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		t.Errorf("got %v, want %v", err, rpctypes.ErrGRPCTooManyOps)
	}
	if got, limit := allocatedBytes()-before, uint64(16*len(encoded)); got > limit {
		t.Errorf("the request has allocated %d MiB, want at most %d", got>>20, limit>>20)
	}
}

func FuzzCountParts(f *testing.F) {
	f.Add([]byte("\x0a\x00\x12\x04\x22\x02\x0a\x00"))
	f.Fuzz(func(t *testing.T, encoded []byte) {
		txn := &pb.TxnRequest{}
		parts := countParts(encoded, txn.ProtoReflect().Descriptor(), 100)
		if proto.Unmarshal(encoded, txn) == nil && parts < len(txn.Compare)+len(txn.Success)+len(txn.Failure) {
			t.Errorf("got %d parts of %v, want at least its comparisons and operations", parts, txn)
		}
	})
}

// checksumAcceptor admits all callers without TLS.
type checksumAcceptor struct{ secureAcceptor }

func (checksumAcceptor) Origin(net.Conn) (host string, node bool) { return "", false }

func (checksumAcceptor) AcceptPlain(net.Conn) error { return nil }

func (checksumAcceptor) AcceptChecksums(c net.Conn) (net.Conn, error) {
	return checksum.Server(c, func(net.Addr) {})
}

func TestOnlyNodesGetLargeWindows(t *testing.T) {
	s, l := newServer(t, newFakeNode(), Config{Acceptor: checksumAcceptor{}}), listen(t)
	if err := s.SetHTTPHandler(putHandler); err != nil {
		t.Fatal(err)
	}
	connect(t, s, l)
	windowOf := func(conn net.Conn) uint32 {
		_, _ = conn.Write([]byte(http2.ClientPreface))
		framer := http2.NewFramer(conn, conn)
		_ = framer.WriteSettings()
		frame, err := framer.ReadFrame()
		if err != nil {
			t.Fatal(err)
		}
		window, _ := frame.(*http2.SettingsFrame).Value(http2.SettingInitialWindowSize)
		return window
	}
	if got := windowOf(dialAndSend(t, l.Addr().String(), "")); got != memory.RequestWindowBytes {
		t.Errorf("a client got a window of %d bytes, want %d", got, memory.RequestWindowBytes)
	}
	node, err := checksum.Client(dialAndSend(t, l.Addr().String(), ""), func(net.Addr) {})
	if err != nil {
		t.Fatal(err)
	}
	if got := windowOf(node); got != base.ServerWindowBytes {
		t.Errorf("a node got a window of %d bytes, want %d", got, base.ServerWindowBytes)
	}
}

func allocatedBytes() uint64 {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.TotalAlloc
}

func TestStreamOverHTTPLimitsEachMessage(t *testing.T) {
	message := func(keyBytes int) string {
		return `{"create_request":{"key":"` + strings.Repeat("A", keyBytes) + `"}}`
	}
	text := strings.Repeat(message(httpStreamMessageBytes/2), 10) + message(3*httpStreamMessageBytes)
	decoder := new(marshaler).NewDecoder(&streamBody{ReadCloser: io.NopCloser(strings.NewReader(text))})
	for i := range 10 {
		if err := decoder.Decode(&pb.WatchRequest{}); err != nil {
			t.Fatalf("message %d: %v", i, err)
		}
	}
	if err := decoder.Decode(&pb.WatchRequest{}); !errors.Is(err, errLargeStreamMessage) {
		t.Errorf("a large message: got %v, want %v", err, errLargeStreamMessage)
	}
}
