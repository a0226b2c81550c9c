package server

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/transport"
)

// This file serves HTTP on the gRPC listeners. The handler (http_handler.go) calls the gRPC server like any client,
// over an in-process connection.

// web is the HTTP server of a Server.
type web struct {
	http  *http.Server      // nil: only gRPC is served
	inner *bufconn.Listener // in-process listener of the gRPC server
	conn  *grpc.ClientConn
	once  *sync.Once         // starts serving inner
	calls *callTracker       // counts the running requests, and the goroutine that serves inner
	end   context.CancelFunc // cancels all requests, including WebSockets, which http.Server no longer tracks

	requests atomic.Uint64 // numbers the requests
	budgets  sync.Map      // the *connBudget of each running request, by its number
}

// SetHTTPHandler makes the server answer HTTP/1 as well. newHandler is called once, with an in-process connection to
// the server. SetHTTPHandler must be called before Serve, at most once.
func (s *Server) SetHTTPHandler(newHandler func(*grpc.ClientConn) (http.Handler, error)) error {
	inner := bufconn.Listen(gatewayPipeBytes)
	conn, err := dial.Direct("passthrough:///this-node", append(forwardingCaller(),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return inner.DialContext(ctx) }),
		grpc.WithStaticStreamWindowSize(gatewayWindowBytes), grpc.WithStaticConnWindowSize(base.ServerWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32)),
	)...)
	if err != nil {
		return err
	}
	h, err := newHandler(conn)
	if err != nil {
		_ = conn.Close() // it was not used
		return err
	}
	ctx, end := context.WithCancel(context.Background())
	limited := http.MaxBytesHandler(h, int64(bodyBytes(s.node.MaxRequestBytes)))
	s.web = web{inner: inner, conn: conn, once: new(sync.Once), calls: newCalls(), end: end, http: &http.Server{
		BaseContext: func(net.Listener) context.Context { return ctx },
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if !s.web.calls.begin() {
				http.Error(w, base.ErrStopped.Error(), http.StatusServiceUnavailable)
				return
			}
			defer s.web.calls.end()
			s.web.serve(limited, w, r)
		}),
		ConnContext:       httpConnContext,
		ConnState:         httpConnState,
		ReadHeaderTimeout: httpHeaderTimeout,
		IdleTimeout:       httpIdleTimeout,
		MaxHeaderBytes:    httpHeaderBytes,
		ErrorLog:          slog.NewLogLogger(s.node.Logger.Handler(), slog.LevelDebug), // client errors
	}}
	return nil
}

// OwnConn returns the in-process connection to the server, once it serves HTTP. Each call is made for the caller of its
// context: see caller.NewContext.
func (s *Server) OwnConn() grpc.ClientConnInterface { return s.web.conn }

type httpRequestKey struct{}

// serve serves a request. The responses of the gRPC calls that it makes count against the HTTP connection's budget for
// unread responses (backlog.go).
func (w *web) serve(h http.Handler, out http.ResponseWriter, r *http.Request) {
	if budget := httpConnOf(r.Context()).budget; budget != nil {
		number := strconv.FormatUint(w.requests.Add(1), 10)
		w.budgets.Store(number, budget)
		defer budget.release(claim{math.MaxInt64, math.MaxInt64}) // frees all that the request has taken
		defer w.budgets.Delete(number)
		r = r.WithContext(context.WithValue(r.Context(), httpRequestKey{}, number))
	}
	h.ServeHTTP(out, r)
}

// bodyBytes returns the maximum size of a request body for a maximum message size: base64 needs 4 characters for 3
// bytes, and JSON may be indented. The handler limits the message itself.
func bodyBytes(message int) int { return 2*message + transport.RequestOverheadBytes }

// Serve serves a listener's connections until the server is stopped. It fails if a method declares no permission.
func (s *Server) Serve(l net.Listener) error {
	if _, err := s.methods(); err != nil {
		return errors.Join(err, l.Close())
	}
	s.counts.registerMethods(s.Server)
	s.servePeers.Do(func() {
		go func() { _ = s.peers.Serve(s.gate.peers) }() // ends with the server
	})
	if s.web.http == nil {
		return s.Server.Serve(l)
	}
	s.web.once.Do(func() {
		if !s.web.calls.begin() {
			return // the server was stopped before
		}
		go func() {
			defer s.web.calls.end()
			_ = s.Server.Serve(s.web.inner) // ends with the server
		}()
	})
	mux := newConnMux(l, s.gate, firstBytesTimeout)
	ended := make(chan error, 1)
	go func() {
		err := s.web.http.Serve(httpListener{mux.http, s.gate})
		_ = mux.grpc.Close() // if one server ends, so does the other
		ended <- err
	}()
	err := s.Server.Serve(mux.grpc)
	_ = mux.grpc.Close()
	errHTTP := <-ended
	mux.wait()
	// The server that stops first closes the listener of both.
	for _, e := range []error{err, errHTTP} {
		if e != nil && !errors.Is(e, http.ErrServerClosed) && !errors.Is(e, net.ErrClosed) {
			return e
		}
	}
	return nil
}

// stopHTTP stops the HTTP server, gracefully or at once. In-process calls end with the gRPC server.
func (s *Server) stopHTTP(gracefully bool) {
	if s.web.http == nil {
		return
	}
	if gracefully {
		_ = s.web.http.Shutdown(context.Background()) // Stop aborts it
	} else {
		_ = s.web.http.Close()
	}
}

// endHTTP cancels the remaining requests, such as WebSocket streams whose clients do not read, and closes the
// in-process connection.
func (s *Server) endHTTP() {
	if s.web.http == nil {
		return
	}
	s.web.end()
	_ = s.web.conn.Close() // fails if already closed
	s.web.calls.close()
}
