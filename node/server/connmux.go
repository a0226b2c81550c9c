package server

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
)

// connMux distributes the connections of a listener to two servers by the first bytes from the client: gRPC begins with
// HTTP/2's preface, "PRI * HTTP/2.0", and HTTP/1 with a method. For TLS, the handshake decides (accept.go).
// It peeks at the bytes in the socket buffer, so each server gets the accepted connection itself and not a
// wrapper: gRPC can then set TCP_USER_TIMEOUT on the socket. Unknown protocols go to the gRPC server, which rejects
// them. It also rejects HTTP/2 clients that do not speak gRPC, as in etcd.
type connMux struct {
	root       net.Listener
	gate       connGate
	timeout    time.Duration // time limit for the first bytes
	grpc, http *muxListener
	done       chan struct{}   // closed: no more connections are handed out
	ctx        context.Context // ends with done
	cancel     context.CancelFunc
	once       sync.Once
	wg         sync.WaitGroup

	mu sync.Mutex
	// undecided holds the connections whose first bytes or TLS handshake are pending, each with its remote host.
	undecided map[net.Conn]string
	hosts     map[string]int // the number of undecided connections of each remote host
	err       error          // why the listener was closed
}

// muxListener is the listener of one of the servers.
type muxListener struct {
	mux   *connMux
	conns chan net.Conn // unbuffered, so that no connection is left in it
}

func newConnMux(root net.Listener, gate connGate, timeout time.Duration) *connMux {
	s := &connMux{
		root:      root,
		gate:      gate,
		timeout:   timeout,
		done:      make(chan struct{}),
		undecided: make(map[net.Conn]string),
		hosts:     make(map[string]int),
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.grpc, s.http = &muxListener{s, make(chan net.Conn)}, &muxListener{s, make(chan net.Conn)}
	s.wg.Go(s.accept)
	return s
}

// Accept implements net.Listener.
func (h *muxListener) Accept() (net.Conn, error) {
	select {
	case c := <-h.conns:
		return c, nil
	case <-h.mux.done:
		h.mux.mu.Lock()
		defer h.mux.mu.Unlock()
		return nil, h.mux.err
	}
}

// Close implements net.Listener. It closes both listeners.
func (h *muxListener) Close() error { return h.mux.close(net.ErrClosed) }

// Addr implements net.Listener.
func (h *muxListener) Addr() net.Addr { return h.mux.root.Addr() }

// close closes the listener and all undecided connections. From then on, Accept returns the error that was passed to
// the first call.
func (s *connMux) close(why error) (err error) {
	s.once.Do(func() {
		s.mu.Lock()
		s.err = why
		close(s.done)
		s.cancel()
		for c := range s.undecided {
			_ = c.Close() // no data was read from it
		}
		s.mu.Unlock()
		err = s.root.Close()
	})
	return err
}

// wait returns when all goroutines have ended. close must be called before.
func (s *connMux) wait() { s.wg.Wait() }

// accept accepts connections until the listener is closed. Like gRPC's server, it retries after temporary errors such
// as too many open files.
func (s *connMux) accept() {
	var pause time.Duration
	for {
		c, err := s.root.Accept()
		var temporary interface{ Temporary() bool }
		switch {
		case err == nil:
			pause = 0
			slot := s.gate.slots.Add(c)
			s.wg.Go(func() {
				if !s.dispatch(c, slot) {
					_ = c.Close() // the client retries
					slot.Release()
				}
			})
		case errors.As(err, &temporary) && temporary.Temporary():
			pause = base.Backoff{Min: acceptPauseMin, Max: acceptPauseMax}.Next(pause)
			again := time.NewTimer(pause)
			select {
			case <-again.C:
			case <-s.done:
				again.Stop()
				return
			}
		default:
			_ = s.close(err)
			return
		}
	}
}

// dispatch waits for the first bytes of a connection, and reports whether it has handed it to the right server.
func (s *connMux) dispatch(c net.Conn, slot *platform.FileSlot) bool {
	if !s.track(c) {
		return false
	}
	first, err := s.detect(c)
	handed := c
	if err == nil {
		handed, first, err = s.gate.accept(s.ctx, c, slot, first)
	}
	s.untrack(c)
	if err != nil {
		return false // client gone or refused, time-out, or server stopped
	}
	to := s.grpc
	if first == protocolHTTP {
		to = s.http
	}
	select {
	case to.conns <- handed:
		return true
	case <-s.done:
		return false
	}
}

// track registers an undecided connection. It returns false if there are too many, or if the server stops. A host on
// which a node runs is subject only to the limit per host.
func (s *connMux) track(c net.Conn) bool {
	host, isNodeHost := s.gate.origin(c)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil || !isNodeHost && len(s.undecided) >= undecidedConnections || s.hosts[host] >= undecidedPerHost {
		return false
	}
	s.undecided[c] = host
	s.hosts[host]++
	assert.Debug(len(s.hosts) <= len(s.undecided), "a host without undecided connections is still counted")
	return true
}

func (s *connMux) untrack(c net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	host := s.undecided[c]
	assert.Debug(s.hosts[host] > 0, "a connection is decided twice")
	delete(s.undecided, c)
	s.hosts[host]--
	if s.hosts[host] == 0 {
		delete(s.hosts, host)
	}
}

// detect returns the protocol with which a connection starts.
func (s *connMux) detect(c net.Conn) (protocol, error) {
	if err := c.SetReadDeadline(time.Now().Add(s.timeout)); err != nil {
		return undecided, err
	}
	p, err := peek(c)
	if err != nil {
		return undecided, err
	}
	return p, c.SetReadDeadline(time.Time{})
}

// peek waits until the first bytes of a connection identify the protocol. It does not consume them.
func peek(c net.Conn) (p protocol, err error) {
	socket, ok := c.(syscall.Conn)
	if !ok {
		return undecided, errors.New("cannot detect the protocol: connection has no socket")
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return undecided, err
	}
	var first [len(preface)]byte
	var failed error
	err = raw.Read(func(fd uintptr) (decided bool) {
		n, err := platform.Peek(fd, first[:])
		switch {
		case errors.Is(err, syscall.EAGAIN):
			return false // Read waits for data
		case err != nil:
			failed = err
			return true
		case n == 0:
			failed = io.EOF
			return true
		}
		p = protocolOf(first[:n])
		return p != undecided // if undecided, Read waits for more data
	})
	return p, errors.Join(err, failed)
}

// preface is the part of HTTP/2's preface that no HTTP/1 method shares.
const preface = "PRI"

// protocol is what a connection starts with.
type protocol uint8

const (
	undecided protocol = iota // more bytes are needed
	protocolGRPC
	protocolHTTP
	protocolTLS
)

// tlsHandshake is the first byte of a TLS connection.
const tlsHandshake = 0x16

// protocolOf returns the protocol of a connection that begins with first.
func protocolOf(first []byte) protocol {
	for i, b := range first {
		switch {
		case i == 0 && b == tlsHandshake:
			return protocolTLS
		case b < 'A' || b > 'Z':
			return protocolGRPC
		case b != preface[i]:
			return protocolHTTP
		case i == len(preface)-1:
			return protocolGRPC
		}
	}
	return undecided
}
