package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
)

// largeWriters is the size of a crowd of writers.
const largeWriters = 1000

// No crowd of large writes makes the kernel kill a node that has 512 MiB, or stops small requests and leases. Every
// write succeeds, although its client may have to repeat it after a refusal.
func TestLargeWritesInSmallCgroups(t *testing.T) {
	addrs := freeAddrs(t, 3)
	c := startInSmallCgroups(t, addrs)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	var conns []pb.KVClient
	var encoding sync.Mutex
	for _, conn := range connectEach(t, addrs, largeWriters) {
		conns = append(conns, pb.NewKVClient(serialEncoder{conn, &encoding}))
	}
	value := []byte(randomValue(1 << 20))
	put := &pb.PutRequest{Key: []byte("large"), Value: value}
	txn := &pb.TxnRequest{}
	for i := range 100 {
		part := &pb.PutRequest{Key: fmt.Append(nil, "part", i), Value: value[i*10_000:][:10_000]}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: part}})
	}
	zeros := &pb.PutRequest{Key: put.Key, Value: make([]byte, len(value))}
	body, err := json.Marshal(map[string][]byte{"key": put.Key, "value": value})
	mustDo(t, err)

	bystander := c.client(addrs[0])
	for _, crowd := range []struct {
		name  string
		write func(writer int) error
	}{
		{"a connection each", func(i int) error { return errorOf(conns[i].Put(ctx, put)) }},
		{"one connection", func(int) error { return errorOf(conns[0].Put(ctx, put)) }},
		{"transactions", func(i int) error { return errorOf(conns[i].Txn(ctx, txn)) }},
		{"compressed", func(i int) error { return errorOf(conns[i].Put(ctx, zeros, grpc.UseCompressor(gzip.Name))) }},
		{"HTTP", func(i int) error { return putOverHTTP(ctx, addrs[i%len(addrs)], body, i%2 == 0) }},
	} {
		t.Run(crowd.name, func(t *testing.T) {
			began := time.Now()
			var refused atomic.Int64
			done := make(chan error, 1)
			go func() {
				done <- inParallel(largeWriters, func(i int) error {
					err := crowd.write(i)
					for ; errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests); err = crowd.write(i) {
						refused.Add(1)
						<-time.After(time.Second)
					}
					return err
				})
			}()
			slowest, err := useSmallRequests(ctx, bystander, done)
			if dead := len(c.procs) - len(c.alive()); err != nil || dead > 0 {
				t.Fatalf("got the error %v and %d dead nodes, want neither", err, dead)
			}
			t.Logf("%.1f s, %d refused, slowest small request %s, peak memory %v kB",
				time.Since(began).Seconds(), refused.Load(), slowest, c.peakMemory())
			resp, err := bystander.Get(ctx, "none")
			mustDo(t, err)
			mustDo(t, errorOf(bystander.Compact(ctx, resp.Header.Revision))) // frees the disks
		})
		if t.Failed() {
			return
		}
	}
}

// No crowd of small requests makes the kernel kill a node that has 512 MiB.
func TestSmallRequestsInSmallCgroups(t *testing.T) {
	const crowd, connections = 60_000, 30
	addrs := freeAddrs(t, 3)
	c := startInSmallCgroups(t, addrs)
	conns := connectEach(t, addrs, connections)
	put := &pb.PutRequest{Key: []byte("small"), Value: []byte(randomValue(4000))}
	for _, kind := range []struct {
		name string
		send func(*grpc.ClientConn) error
	}{
		{"puts", func(c *grpc.ClientConn) error { return errorOf(pb.NewKVClient(c).Put(t.Context(), put)) }},
		{"gets", func(c *grpc.ClientConn) error {
			return errorOf(pb.NewKVClient(c).Range(t.Context(), &pb.RangeRequest{Key: put.Key}))
		}},
		{"grants", func(c *grpc.ClientConn) error {
			return errorOf(pb.NewLeaseClient(c).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 600}))
		}},
	} {
		c.eventually(time.Minute, func() error { return kind.send(conns[0]) })
		var answered, refused atomic.Int64
		_ = inParallel(crowd, func(i int) error {
			if err := kind.send(conns[i%connections]); err == nil {
				answered.Add(1)
			} else if errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
				refused.Add(1)
			}
			return nil // a machine that is short of CPU lets some requests time out
		})
		if dead := len(c.procs) - len(c.alive()); dead > 0 || answered.Load() == 0 {
			t.Fatalf("%s: got %d dead nodes and %d answers, want none and some", kind.name, dead, answered.Load())
		}
		t.Logf("%s: %d answered, %d refused, peak memory %v kB",
			kind.name, answered.Load(), refused.Load(), c.peakMemory())
	}
}

// connectEach returns n separate connections, which are spread over the addresses.
func connectEach(t *testing.T, addrs []string, n int) (conns []*grpc.ClientConn) {
	for i := range n {
		conn, err := grpc.NewClient(addrs[i%len(addrs)], grpc.WithTransportCredentials(insecure.NewCredentials()))
		mustDo(t, err)
		t.Cleanup(func() { conn.Close() })
		conns = append(conns, conn)
	}
	return conns
}

// serialEncoder is a connection whose calls encode and compress their requests one at a time, and then run
// concurrently. A thousand goroutines that encode at once stall the test for seconds, including its timed requests.
type serialEncoder struct {
	*grpc.ClientConn
	mu *sync.Mutex // shared by all connections
}

// Invoke implements grpc.ClientConnInterface.
func (c serialEncoder) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	stream, err := c.NewStream(ctx, &grpc.StreamDesc{}, method, opts...)
	if err != nil {
		return err
	}
	c.mu.Lock()
	err = stream.SendMsg(req) // only queues a stream's first message, so it does not wait for the node
	c.mu.Unlock()
	if err != nil {
		return err
	}
	return stream.RecvMsg(resp)
}

// useSmallRequests renews a lease, and writes and reads a key with it, until done has a result. It returns the longest
// time that a request took, and the first error of either side.
func useSmallRequests(ctx context.Context, client *clientv3.Client, done <-chan error) (time.Duration, error) {
	renewed := time.Now() // a renewal that was sent at this time has succeeded
	lease, err := client.Grant(ctx, 10)
	if err != nil {
		return 0, err
	}
	put := clientv3.OpPut("small", strings.Repeat("v", 10_000), clientv3.WithLease(lease.ID))
	renew := func(ctx context.Context) error {
		sent := time.Now()
		_, err := client.KeepAliveOnce(ctx, lease.ID)
		if err == nil {
			renewed = sent
		}
		return err
	}
	requests := []func(context.Context) error{
		renew,
		func(ctx context.Context) error { return errorOf(client.Do(ctx, put)) },
		renew, // the time-outs of a put and a get together would outlast the lease
		func(ctx context.Context) error { return errorOf(client.Get(ctx, "small")) },
	}
	var slowest time.Duration
	for {
		for i, request := range requests {
			began := time.Now()
			ctx, cancel := context.WithTimeout(ctx, 5*time.Second) // as in etcdctl
			err := request(ctx)
			cancel()
			if err != nil {
				return 0, fmt.Errorf("small request %d, %s after the last renewal: %w", i, time.Since(renewed), err)
			}
			slowest = max(slowest, time.Since(began))
		}
		select {
		case err := <-done:
			return slowest, err
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// putOverHTTP sends a put to the JSON gateway. If chunked is set, the request does not declare its size.
func putOverHTTP(ctx context.Context, addr string, body []byte, chunked bool) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+addr+"/v3/kv/put", bytes.NewReader(body))
	if err != nil {
		return err
	}
	if chunked {
		req.ContentLength = -1
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	switch resp.StatusCode {
	case http.StatusOK:
		return err
	case http.StatusTooManyRequests:
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	return fmt.Errorf("%s: %s", resp.Status, text)
}

func errorOf[T any](_ T, err error) error { return err }
