// Package front is a gRPC server that can answer unary calls without a goroutine for each (RFC 15).
//
// It terminates HTTP/2 itself. A connection has three goroutines: the reader parses frames, the loop runs the steps of direct calls, and the writer sends
// everything that is ready with one system call. All other calls run in a goroutine each, with the handlers, interceptors and context values of grpc-go.
package front

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
)

// Config configures a Server.
type Config struct {
	// Credentials does the handshake of each connection. Default: none.
	Credentials credentials.TransportCredentials
	// Codec encodes all messages. Unmarshal must copy what it keeps. Default: protobuf.
	Codec encoding.CodecV2
	// Screen may refuse a call before its request is read. It must not block. ctx ends with the call, or with the connection if the method is direct.
	Screen func(ctx context.Context, method string) error
	// Unary and Stream intercept the calls of registered services. They do not see a call that a DirectHandler has started.
	Unary  grpc.UnaryServerInterceptor
	Stream grpc.StreamServerInterceptor

	MaxMessageBytes int // of a request, also after decompression
	MaxHeaderBytes  int // of a call, as HTTP/2 counts them
	MaxStreams      int // of a connection, including cancelled calls whose handlers still run
	WindowBytes     int // flow control window of a connection, and of each stream

	PingInterval     time.Duration // a client that pings more often is disconnected
	KeepAlive        time.Duration // a client that is silent for this long is pinged
	KeepAliveTimeout time.Duration // for the answer to that ping, and for TCP's acknowledgements
	ConnectionAge    time.Duration // after which a client is asked to reconnect, ± 10 %; 0: never
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	if c.Credentials == nil {
		c.Credentials = insecure.NewCredentials()
	}
	if c.Codec == nil {
		c.Codec = encoding.GetCodecV2(proto.Name)
	}
	if c.Screen == nil {
		c.Screen = func(context.Context, string) error { return nil }
	}
	if c.Stream == nil {
		c.Stream = func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, h grpc.StreamHandler) error {
			return h(srv, ss)
		}
	}
	c.MaxMessageBytes = cmp.Or(c.MaxMessageBytes, defaultMessageBytes)
	c.MaxHeaderBytes = cmp.Or(c.MaxHeaderBytes, defaultHeaderBytes)
	c.MaxStreams = cmp.Or(c.MaxStreams, defaultStreams)
	c.WindowBytes = cmp.Or(c.WindowBytes, initialWindow)
	c.PingInterval = cmp.Or(c.PingInterval, defaultPingInterval)
	c.KeepAlive = cmp.Or(c.KeepAlive, defaultKeepAlive)
	c.KeepAliveTimeout = cmp.Or(c.KeepAliveTimeout, defaultKeepAliveTimeout)
}

// Validate returns all problems, joined.
func (c *Config) Validate() error {
	var errs []error
	if min(c.MaxMessageBytes, c.MaxHeaderBytes, c.MaxStreams) < 0 || min(c.PingInterval, c.KeepAlive, c.KeepAliveTimeout, c.ConnectionAge) < 0 {
		errs = append(errs, errors.New("limits must not be negative"))
	}
	if c.WindowBytes < initialWindow || c.WindowBytes > math.MaxInt32 {
		errs = append(errs, fmt.Errorf("WindowBytes must be between %d and %d", initialWindow, math.MaxInt32))
	}
	return errors.Join(errs...)
}

// Server serves gRPC. Register all methods before Serve; its other methods are safe for concurrent use.
type Server struct {
	cfg     Config
	methods map[string]*method // by full name

	mu        sync.Mutex
	listeners map[net.Listener]struct{}
	conns     map[*conn]struct{}
	stopped   bool
	running   sync.WaitGroup // of the connections, each of which waits for its handlers
}

// method is a registered method. It has either unary or stream.
type method struct {
	info   grpc.StreamServerInfo
	impl   any
	unary  grpc.MethodHandler
	stream grpc.StreamHandler
	direct DirectHandler // may accompany unary

	maxBytes int // of a request
}

// NewServer returns a server without services.
func NewServer(cfg Config) (*Server, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("front: %w", err)
	}
	return &Server{cfg: cfg, methods: make(map[string]*method), listeners: make(map[net.Listener]struct{}), conns: make(map[*conn]struct{})}, nil
}

// RegisterService implements grpc.ServiceRegistrar.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	add := func(name string, m *method) {
		m.info.FullMethod, m.impl, m.maxBytes = "/"+desc.ServiceName+"/"+name, impl, s.cfg.MaxMessageBytes
		s.methods[m.info.FullMethod] = m
	}
	for _, m := range desc.Methods {
		add(m.MethodName, &method{unary: m.Handler})
	}
	for _, m := range desc.Streams {
		add(m.StreamName, &method{stream: m.Handler, info: grpc.StreamServerInfo{IsClientStream: m.ClientStreams, IsServerStream: m.ServerStreams}})
	}
}

// LimitRequests replaces Config.MaxMessageBytes for a registered method. A larger request is refused when its size is declared, and is not buffered.
func (s *Server) LimitRequests(fullMethod string, bytes int) { s.methods[fullMethod].maxBytes = bytes }

// RegisterDirect gives a registered unary method a second handler. That gets the calls whose request is small and not compressed, and whose deadline is not
// close.
func (s *Server) RegisterDirect(fullMethod string, h DirectHandler) { s.methods[fullMethod].direct = h }

// Serve serves the connections of l, and closes it. It returns nil when the server is stopped, grpc.ErrServerStopped if it was stopped before, and otherwise
// the first error of Accept.
func (s *Server) Serve(l net.Listener) error {
	defer l.Close()
	if !s.unlessStopped(func() { s.listeners[l] = struct{}{} }) {
		return grpc.ErrServerStopped
	}
	for {
		socket, err := l.Accept()
		if err != nil {
			if !s.unlessStopped(func() { delete(s.listeners, l) }) {
				return nil
			}
			return err
		}
		if !s.unlessStopped(func() { s.start(socket) }) {
			_ = socket.Close() // nothing was read from it
		}
	}
}

// GracefulStop closes the listeners, asks clients to start no further calls, and returns when all calls and connections have ended. Stop aborts it.
func (s *Server) GracefulStop() { s.stop((*conn).drain) }

// Stop closes the listeners and connections, which cancels all calls, and returns when their handlers have returned.
func (s *Server) Stop() { s.stop((*conn).close) }

// unlessStopped calls f with s.mu held, and reports whether it did.
func (s *Server) unlessStopped(f func()) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.stopped {
		f()
	}
	return !s.stopped
}

// start serves a connection in the background. s.mu is held.
func (s *Server) start(socket net.Conn) {
	c := newConn(s, socket)
	s.conns[c] = struct{}{}
	s.running.Go(func() {
		c.serve()
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.conns, c)
	})
}

func (s *Server) stop(end func(*conn)) {
	s.mu.Lock()
	s.stopped = true
	for l := range s.listeners {
		_ = l.Close() // fails if it is closed already
	}
	clear(s.listeners)
	for c := range s.conns {
		end(c)
	}
	s.mu.Unlock()
	s.running.Wait()
}
