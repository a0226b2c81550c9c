package client

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/internal/dial"
)

// conns holds one connection per node address, opened on first use. gRPC idles unused connections. If there are too
// many, the least recently used one without pending requests is closed.
type conns struct {
	cfg     *Config
	batched atomic.Uint64 // see Stats.Batched

	mu     sync.Mutex
	byAddr map[string]*conn
	clock  uint64 // logical clock, incremented at each use
	closed bool
}

// conn is a connection to one node.
type conn struct {
	addr     string
	grpcConn *grpc.ClientConn

	lastUse  uint64      // conns.clock at the last use
	inFlight int         // number of pending requests
	down     atomic.Bool // the last attempt to connect failed: try other nodes first
}

func newConns(cfg *Config) *conns { return &conns{cfg: cfg, byAddr: make(map[string]*conn)} }

// acquire returns the connection to an address. The caller must release it.
func (c *conns) acquire(addr string) (*conn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, ErrClosed
	}
	n := c.byAddr[addr]
	if n == nil {
		if len(c.byAddr) >= maxNodes {
			c.evict()
		}
		cc, err := dial.Monitored(addr, dial.Config{Credentials: c.cfg.Credentials}, c.options()...)
		if err != nil {
			return nil, err
		}
		n = &conn{addr: addr, grpcConn: cc}
		c.byAddr[addr] = n
	}
	c.clock++
	n.lastUse = c.clock
	n.inFlight++
	return n, nil
}

func (c *conns) release(n *conn) {
	c.mu.Lock()
	assert.Debug(n.inFlight > 0, "a connection is released twice")
	n.inFlight--
	c.mu.Unlock()
}

// evict closes the least recently used idle connection. If none is idle, the limit is exceeded.
func (c *conns) evict() {
	var oldest *conn
	for _, n := range c.byAddr {
		if n.inFlight == 0 && (oldest == nil || n.lastUse < oldest.lastUse) {
			oldest = n
		}
	}
	if oldest != nil {
		assert.Debug(oldest.inFlight == 0, "a connection with pending requests is closed")
		delete(c.byAddr, oldest.addr)
		_ = oldest.grpcConn.Close() // no requests are pending on it
	}
}

// options returns the dial options of a new connection. Together with dial.NoReplay, they disable gRPC's retries of
// requests that were sent: outcome.go alone decides what may be resent.
func (c *conns) options() []grpc.DialOption {
	options := slices.Clone(c.cfg.DialOptions)
	if c.cfg.Batching == BatchingOn || c.cfg.Batching == BatchingAuto && len(options) == 0 {
		sender := batch.NewSender(minBatchedRequests, &c.batched)
		options = append(options, grpc.WithChainUnaryInterceptor(sender.Intercept))
	}
	return append(options,
		grpc.WithDisableRetry(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  base.ReconnectMin,
				Multiplier: 2,
				Jitter:     0.2,
				MaxDelay:   base.ReconnectMax,
			},
			MinConnectTimeout: c.cfg.DialTimeout,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes),
			grpc.MaxCallSendMsgSize(base.MaxFrameBytes)),
		grpc.WithInitialWindowSize(base.ServerWindowBytes),
		grpc.WithInitialConnWindowSize(base.ServerWindowBytes),
	)
}

func (c *conns) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, n := range c.byAddr {
		_ = n.grpcConn.Close() // fails only if already closed
	}
	clear(c.byAddr)
}

// readyOrConnect reports whether the connection is ready. If it is idle, readyOrConnect starts to connect.
func (n *conn) readyOrConnect() bool {
	switch n.grpcConn.GetState() {
	case connectivity.Ready:
		n.down.Store(false)
		return true
	case connectivity.Idle:
		n.grpcConn.Connect()
	}
	return false
}

// wait waits until the connection is ready. It returns false if the connection attempt fails or ctx ends.
func (n *conn) wait(ctx context.Context) bool {
	for !n.readyOrConnect() {
		s := n.grpcConn.GetState()
		if s == connectivity.TransientFailure || s == connectivity.Shutdown ||
			s != connectivity.Ready && !n.grpcConn.WaitForStateChange(ctx, s) {
			n.down.Store(true)
			return false
		}
	}
	return true
}
