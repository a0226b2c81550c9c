package front

import (
	"bytes"
	"container/list"
	"context"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/peer"
)

// conn is a connection. One mutex guards it and all its streams; it is never held during I/O or a handler.
type conn struct {
	cfg     *Config
	methods map[string]*method
	socket  net.Conn

	mu      sync.Mutex
	state   connState
	streams map[uint32]*stream // open on the wire, or with a handler that has not ended
	lastID  uint32             // of all streams that the client has opened
	heard   time.Time          // when the last bytes were read
	probed  time.Time          // when the last keep-alive ping was sent
	changed sync.Cond          // wakes the reader: output was taken, or the last stream has ended

	keepAliveTimer, drainTimer, sweepTimer *time.Timer // nil until needed

	// Output (write.go).
	out          bytes.Buffer  // frames for the next write
	framer       *http2.Framer // writes to out, so it cannot fail
	block        bytes.Buffer  // the header block that is being encoded
	encoder      *hpack.Encoder
	window       int       // bytes that the client accepts on the connection
	streamWindow int       // and on a new stream
	turns        list.List // of *stream: those with queued bytes and an open window
	responded    bool      // headers or data were sent since the client's last ping
	backlog      int       // see backlogBytes
	received     int       // bytes of requests that no handler has taken
	writable     sync.Cond // wakes the writer

	// Direct calls (direct.go).
	direct    int       // their number
	steps     []*stream // those that the loop can advance
	completed bool      // one has ended since the loop last woke the writer
	sweeping  bool      // sweepTimer is running
	stalled   bool      // the loop has been in one step for too long
	runnable  sync.Cond // wakes the loop
}

// connState only increases.
type connState uint8

const (
	serving   connState = iota
	warned              // the client was asked to start no further calls; those on their way are served
	draining            // new calls are ignored
	lingering           // no calls are left; the writer sends the last frames
	closed
)

// The payloads of the server's pings.
var drainPing, keepAlivePing = [8]byte{'d', 'r', 'a', 'i', 'n'}, [8]byte{}

func newConn(s *Server, socket net.Conn) *conn {
	c := &conn{cfg: &s.cfg, methods: s.methods, socket: socket, streams: make(map[uint32]*stream), window: initialWindow, streamWindow: initialWindow, heard: time.Now()}
	c.changed.L, c.writable.L, c.runnable.L = &c.mu, &c.mu, &c.mu
	c.framer, c.encoder = http2.NewFramer(&c.out, nil), hpack.NewEncoder(&c.block)
	_ = c.framer.WriteSettings(
		http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: uint32(c.cfg.MaxStreams)},
		http2.Setting{ID: http2.SettingInitialWindowSize, Val: uint32(c.cfg.WindowBytes)},
		http2.Setting{ID: http2.SettingMaxHeaderListSize, Val: uint32(c.cfg.MaxHeaderBytes)},
	)
	if more := c.cfg.WindowBytes - initialWindow; more > 0 {
		_ = c.framer.WriteWindowUpdate(0, uint32(more))
	}
	return c
}

// serve returns when the connection is closed and its handlers have returned.
func (c *conn) serve() {
	defer c.socket.Close()
	limitRetransmission(c.socket, c.cfg.KeepAliveTimeout)
	_ = c.socket.SetReadDeadline(time.Now().Add(prefaceTimeout)) // if the socket is closed, reading fails too
	wire, info, err := c.cfg.Credentials.ServerHandshake(c.socket)
	if err != nil {
		return
	}
	ctx, cancel := context.WithCancel(peer.NewContext(context.Background(), &peer.Peer{Addr: wire.RemoteAddr(), LocalAddr: wire.LocalAddr(), AuthInfo: info}))
	defer cancel()
	c.startTimers()
	var others sync.WaitGroup
	others.Go(func() { c.write(wire) })
	others.Go(c.loop)

	if code, violation := violationOf(newReader(ctx, c, wire).run()); violation != "" {
		c.fail(code, violation)
		_, _ = io.Copy(io.Discard, wire) // until the client closes, or lingerTimeout
	}
	c.close()
	others.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.streams) > 0 {
		c.changed.Wait()
	}
	for _, t := range []*time.Timer{c.keepAliveTimer, c.drainTimer, c.sweepTimer} {
		if t != nil {
			t.Stop()
		}
	}
}

// limitRetransmission makes TCP give up if the client acknowledges nothing for the given time.
func limitRetransmission(socket net.Conn, limit time.Duration) {
	if tcp, ok := socket.(*net.TCPConn); ok {
		if raw, err := tcp.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { // on failure, keep-alive pings still detect a dead client
				_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(limit.Milliseconds()))
			})
		}
	}
}

func (c *conn) startTimers() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.keepAliveTimer = time.AfterFunc(c.cfg.KeepAlive, c.keepAlive)
	if age := c.cfg.ConnectionAge; age > 0 && c.state == serving {
		c.drainTimer = time.AfterFunc(age-age/10+rand.N(age/5+1), c.drain) // so that clients do not all reconnect at once
	}
}

// keepAlive pings a silent client, and closes the connection if it stays silent.
func (c *conn) keepAlive() {
	c.mu.Lock()
	silent := time.Since(c.heard)
	dead := c.probed.After(c.heard)
	switch {
	case dead || c.state >= lingering:
	case silent < c.cfg.KeepAlive:
		c.keepAliveTimer.Reset(c.cfg.KeepAlive - silent)
	default:
		c.probed = time.Now()
		_ = c.framer.WritePing(false, keepAlivePing)
		c.writable.Signal()
		c.keepAliveTimer.Reset(c.cfg.KeepAliveTimeout)
	}
	c.mu.Unlock()
	if dead {
		c.close()
	}
}

// drain ends the connection without losing a call. The first GOAWAY admits all streams; when the ping behind it is answered, none is on its way any more.
func (c *conn) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.state != serving {
		return
	}
	c.state = warned
	_ = c.framer.WriteGoAway(math.MaxInt32, http2.ErrCodeNo, nil)
	_ = c.framer.WritePing(false, drainPing)
	c.writable.Signal()
	if c.drainTimer != nil {
		c.drainTimer.Stop()
	}
	c.drainTimer = time.AfterFunc(drainTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.stopAdmitting()
	})
}

// stopAdmitting is the second step of drain. c.mu is held.
func (c *conn) stopAdmitting() {
	if c.state == warned {
		c.state = draining
		_ = c.framer.WriteGoAway(c.lastID, http2.ErrCodeNo, nil)
		c.writable.Signal()
		c.checkIdle()
	}
}

// checkIdle advances the end of a connection that has no streams left. c.mu is held.
func (c *conn) checkIdle() {
	if c.state >= draining && len(c.streams) == 0 {
		c.state = max(c.state, lingering)
		c.writable.Signal()
		c.changed.Signal()
	}
}

// fail cancels all calls, and tells the client how it has violated the protocol.
func (c *conn) fail(code http2.ErrCode, violation string) {
	_ = c.socket.SetDeadline(time.Now().Add(lingerTimeout)) // fails if the socket is closed
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.framer.WriteGoAway(c.lastID, code, []byte(violation))
	c.abort(lingering)
}

// close closes the socket, and cancels all calls.
func (c *conn) close() {
	_ = c.socket.Close() // fails if it is closed already
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abort(closed)
}

func (c *conn) abort(state connState) {
	c.state = max(c.state, state)
	for _, st := range c.streams {
		st.close()
	}
	c.writable.Signal()
	c.runnable.Signal()
	c.changed.Signal()
}
