package shardtest

import (
	"math"
	"net"
	"sync"
	"sync/atomic"
)

// traffic counts the bytes that the nodes exchange, and can stop them.
type traffic struct {
	bytes, limit atomic.Int64
	resumed      chan struct{}
}

func newTraffic() *traffic {
	t := &traffic{resumed: make(chan struct{})}
	t.limit.Store(math.MaxInt64)
	return t
}

// stopAfter blocks all connections after n more bytes, until resume is called. A check can use it once.
func (t *traffic) stopAfter(n int64) (resume func()) {
	t.limit.Store(t.bytes.Load() + n)
	return sync.OnceFunc(func() { close(t.resumed) })
}

func (t *traffic) stopped() bool { return t.bytes.Load() > t.limit.Load() }

func (t *traffic) pass(n int) {
	t.bytes.Add(int64(n))
	if t.stopped() {
		<-t.resumed
	}
}

type meteredListener struct {
	net.Listener
	traffic *traffic
}

// Accept implements net.Listener.
func (l meteredListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return meteredConn{conn, l.traffic}, nil
}

type meteredConn struct {
	net.Conn
	traffic *traffic
}

// Read implements net.Conn.
func (c meteredConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.traffic.pass(n)
	return n, err
}

// Write implements net.Conn.
func (c meteredConn) Write(p []byte) (int, error) {
	c.traffic.pass(len(p))
	return c.Conn.Write(p)
}
