package batch

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// staysUnary is an option that a batch cannot carry.
var staysUnary = grpc.EmptyCallOption{}

// link makes connections that follow node.isSlow.
type link struct {
	*bufconn.Listener
	node *node
}

type linkConn struct {
	net.Conn
	node *node
}

func (l link) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return linkConn{conn, l.node}, err
}

func (l link) dial(context.Context, string) (net.Conn, error) {
	conn, err := l.Dial()
	return linkConn{conn, l.node}, err
}

func (c linkConn) Write(data []byte) (int, error) {
	if c.node.isSlow.Load() {
		<-time.After(time.Duration(len(data)) * time.Microsecond)
	}
	return c.Conn.Write(data)
}

func TestLargeTransferDoesNotStarveBatches(t *testing.T) {
	for name, large := range map[string]*pb.PutRequest{
		"request":  {Value: largeValue()},
		"response": {Key: []byte("large")},
	} {
		t.Run(name, func(t *testing.T) {
			unary := slowestPutBeside(t, large, staysUnary)
			batched := slowestPutBeside(t, large)
			t.Logf("the slowest put took %s in a batch, and %s as a unary call", batched, unary)
			if batched > 3*unary {
				t.Error("want at most 3 times as long")
			}
		})
	}
}

// slowestPutBeside makes 500 small puts per second, while a large unary put fills a slow link.
func slowestPutBeside(t *testing.T, large *pb.PutRequest, opts ...grpc.CallOption) time.Duration {
	took := make([]time.Duration, 400)
	withNode(t, func(t *testing.T, n *node) {
		n.startBatching(t.Context())
		n.isSlow.Store(true)
		put := func(req *pb.PutRequest, opts ...grpc.CallOption) time.Duration {
			start := time.Now()
			_, err := pb.NewKVClient(n.conn).Put(t.Context(), req, opts...)
			want(t, "error of a put", err, nil)
			return time.Since(start)
		}
		var puts sync.WaitGroup
		puts.Go(func() { put(large, staysUnary) })
		for i := range took {
			pass(2 * time.Millisecond)
			puts.Go(func() { took[i] = put(&pb.PutRequest{Key: []byte("a")}, opts...) })
		}
		puts.Wait()
		n.isSlow.Store(false)
		want(t, "all small puts were batched", n.batched.Load() == uint64(len(took)), len(opts) == 0)
	})
	return slices.Max(took)
}
