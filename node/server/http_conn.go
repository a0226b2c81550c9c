package server

import (
	"context"
	"fmt"
	"net"
	"net/http"

	"github.com/cairndb/cairn/internal/caller"
)

var errManyHeaders = fmt.Errorf("a request may have at most %d header fields", headerFieldsMax)

// httpListener gives the HTTP server its connections as *httpConn.
type httpListener struct {
	net.Listener
	gate connGate
}

// httpConn is a connection of the HTTP server. It limits the number of fields in a header: net/http limits only their
// size on the wire, and stores them all before a handler could object.
type httpConn struct {
	*acceptedConn

	// The server uses these fields from one goroutine at a time.
	inHeader  bool
	lines     int  // the header's lines so far, including the request line
	lineBytes int  // bytes of the current line
	lastByte  byte // the last byte of the current line
}

type httpConnKey struct{}

// Accept implements net.Listener.
func (l httpListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &httpConn{acceptedConn: l.gate.take(c)}, nil
}

// httpConnContext is http.Server.ConnContext.
func httpConnContext(ctx context.Context, c net.Conn) context.Context {
	a := c.(*httpConn).acceptedConn
	return caller.NewContext(context.WithValue(ctx, httpConnKey{}, a), a.caller)
}

// httpConnOf returns the connection of an HTTP request.
func httpConnOf(ctx context.Context) *acceptedConn {
	if a, ok := ctx.Value(httpConnKey{}).(*acceptedConn); ok {
		return a
	}
	return &acceptedConn{}
}

// httpConnState is http.Server.ConnState.
func httpConnState(conn net.Conn, state http.ConnState) {
	switch c := conn.(*httpConn); state {
	case http.StateNew, http.StateIdle:
		c.inHeader, c.lines, c.lineBytes = true, 0, 0
	case http.StateActive:
		c.inHeader = false
	}
}

// Read implements net.Conn.
func (c *httpConn) Read(p []byte) (int, error) {
	if c.lines > 1+headerFieldsMax {
		return 0, errManyHeaders
	}
	n, err := c.Conn.Read(p)
	for i := 0; i < n && c.inHeader; i++ {
		switch {
		case p[i] != '\n':
			c.lineBytes, c.lastByte = c.lineBytes+1, p[i]
		case c.lineBytes == 0 || c.lineBytes == 1 && c.lastByte == '\r':
			c.inHeader, c.lineBytes = c.lines == 0, 0 // an empty line may precede the request
		default:
			c.lines, c.lineBytes = c.lines+1, 0
			if c.lines > 1+headerFieldsMax {
				return i, errManyHeaders
			}
		}
	}
	return n, err
}

// Write implements net.Conn. It writes in chunks, so that a client that reads slowly is seen to make progress.
func (c *httpConn) Write(p []byte) (written int, err error) {
	for err == nil && written < len(p) {
		var n int
		n, err = c.Conn.Write(p[written:min(written+responseChunkBytes, len(p))])
		written += n
		c.budget.recordProgress()
	}
	return written, err
}

// CloseWrite lets the server send an error before it closes a connection with unread data, because such a close resets
// the connection.
func (c *httpConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}
