package jepsen

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// batchGroupSize is the number of clients that each workload has in a batchGroup, at most.
const batchGroupSize = 4

// batchGroup is a group of clients that send batches over one connection, like the goroutines of an application. When
// one client switches to the next node, the others follow after their current requests. It is safe for concurrent use.
type batchGroup struct {
	node  atomic.Int64
	lock  chan struct{}       // capacity 1; guards conns, and is held while dialing
	conns map[int]*sharedConn // by the value of node, which only grows
}

type sharedConn struct {
	*cluster.NodeConn
	users int
}

// countedStream counts the requests that are sent in one batch with others.
type countedStream struct {
	grpc.ClientStream
	combined *atomic.Uint64
}

func newBatchGroup(node int) *batchGroup {
	g := &batchGroup{lock: make(chan struct{}, 1), conns: make(map[int]*sharedConn)}
	g.node.Store(int64(node))
	return g
}

// connect gives a caller the group's current connection. The caller must release it.
func (g *batchGroup) connect(ctx context.Context, c *caller) error {
	if c.conn != nil && c.node == int(g.node.Load()) {
		return nil
	}
	c.close()
	g.lock <- struct{}{}
	defer func() { <-g.lock }()
	c.node = int(g.node.Load())
	if g.conns[c.node] == nil {
		sender := batch.NewSender(1 /* minCalls */, &c.pool.batched)
		conn, err := c.dial(ctx,
			grpc.WithUnaryInterceptor(sender.Intercept), grpc.WithStreamInterceptor(c.pool.openCountedStream))
		if err != nil {
			g.leave(c.node) // before the next caller tries the same node
			return err
		}
		g.conns[c.node] = &sharedConn{NodeConn: conn}
	}
	g.conns[c.node].users++
	conn := *g.conns[c.node].NodeConn
	conn.Keyspace, c.conn = c.keyspace, &conn
	return nil
}

// leave switches the group to the next node, unless it has left the given node already.
func (g *batchGroup) leave(node int) { g.node.CompareAndSwap(int64(node), int64(node+1)) }

// release closes the connection to a node if no other caller uses it.
func (g *batchGroup) release(node int) {
	g.lock <- struct{}{}
	defer func() { <-g.lock }()
	conn := g.conns[node]
	conn.users--
	if conn.users == 0 {
		conn.Close()
		delete(g.conns, node)
	}
}

func (pool *clientPool) openCountedStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return countedStream{stream, &pool.combined}, err
}

// SendMsg implements grpc.ClientStream.
func (s countedStream) SendMsg(m any) error {
	request, _ := m.(proto.Message).ProtoReflect().Interface().(*batchpb.CallsRequest) // nil on other streams
	var calls uint64
	for rest := request.GetCalls(); len(rest) > 0; calls++ {
		_, n := protowire.ConsumeBytes(rest)
		rest = rest[n:]
	}
	if calls > 1 {
		s.combined.Add(calls)
	}
	return s.ClientStream.SendMsg(m)
}
