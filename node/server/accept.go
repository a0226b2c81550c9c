package server

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/transport/checksum"
)

// This file finds out who is at the other end of a connection, and passes that to the gRPC and HTTP servers.

// Acceptor verifies the callers of new TCP connections. authn.Credentials implements it.
type Acceptor interface {
	AcceptPlain(net.Conn) error
	AcceptChecksums(net.Conn) (net.Conn, error)
	AcceptTLS(context.Context, net.Conn) (*tls.Conn, caller.Caller, error)
	Origin(net.Conn) (host string, node bool)
	Security() clusterpb.Security
}

// acceptedConn is a connection whose caller is known. It implements credentials.AuthInfo.
type acceptedConn struct {
	net.Conn // for reading and writing
	caller   caller.Caller
	slot     *platform.FileSlot // counts against the limit of connections; nil for an in-process connection
	budget   *connBudget        // limits the unread responses; nil for an in-process connection
}

// Close implements net.Conn.
func (a *acceptedConn) Close() error {
	defer a.slot.Release()
	if a.budget != nil {
		defer a.budget.close()
	}
	return a.Conn.Close()
}

// AuthType implements credentials.AuthInfo.
func (*acceptedConn) AuthType() string { return "cairn" }

// connOf returns the connection of a gRPC request.
func connOf(ctx context.Context) *acceptedConn {
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.AuthInfo.(*acceptedConn); ok {
			return a
		}
	}
	return &acceptedConn{}
}

// connGate authenticates new connections, and remembers each caller until the gRPC or HTTP server takes the connection.
// It implements the server side of credentials.TransportCredentials, so that gRPC first gets the bare socket, on which
// it sets TCP options, and the authenticated connection only from ServerHandshake.
type connGate struct {
	credentials.TransportCredentials
	acceptor Acceptor            // nil: all connections are plain
	waiting  *sync.Map           // maps the net.Conn that a server will receive to its *acceptedConn
	slots    *platform.FileTable // limits the connections of all listeners together
	backlog  *backlog
	peers    *peerListener
}

func newConnGate(a Acceptor, budget *memory.Budget, logger *slog.Logger) connGate {
	files := platform.MaxOpenFiles()
	slots := platform.NewFileTable(files/platform.ClientsShare, files/platform.SpareShare, logger)
	return connGate{insecure.NewCredentials(), a, new(sync.Map), slots, newBacklog(budget, logger), newPeerListener()}
}

// accept verifies the caller of a connection that starts with the given protocol. It returns the connection to hand to
// a server, and the protocol that selects the server.
func (d connGate) accept(
	ctx context.Context, raw net.Conn, slot *platform.FileSlot, first protocol,
) (handed net.Conn, _ protocol, err error) {
	a := &acceptedConn{
		Conn: raw, caller: caller.Caller{Kind: caller.Insecure, Address: raw.RemoteAddr().String()}, slot: slot,
	}
	handed = raw
	_, local := raw.(*net.UnixConn)
	switch {
	case local: // the permissions of the socket's file have admitted it
		a.caller = caller.Caller{Kind: caller.LocalAdmin}
	case d.acceptor == nil:
	case first == protocolTLS:
		var conn *tls.Conn
		conn, a.caller, err = d.acceptor.AcceptTLS(ctx, raw)
		if err != nil {
			return nil, first, err
		}
		a.Conn, first = conn, protocolGRPC
		if a.caller.Kind == caller.Node {
			slot.Release() // nodes are exempt from the limit of connections
		}
		if p := conn.ConnectionState().NegotiatedProtocol; p == "" || p == "http/1.1" {
			handed, first = conn, protocolHTTP
		}
	default:
		if err := d.acceptor.AcceptPlain(raw); err != nil {
			if first == protocolHTTP {
				refuseHTTP(raw)
			}
			return nil, first, err
		}
	}
	a.budget = d.backlog.newConnBudget(raw, first == protocolHTTP)
	d.waiting.Store(handed, a)
	return handed, first, nil
}

// origin returns the key for the per-host limits of a new connection, and whether a node is known to run on that host.
func (d connGate) origin(raw net.Conn) (host string, isNodeHost bool) {
	if d.acceptor == nil {
		return caller.Network(raw.RemoteAddr().String()).String(), false
	}
	return d.acceptor.Origin(raw)
}

// refuseHTTP answers a plain HTTP request to a secure node.
func refuseHTTP(c net.Conn) {
	const body = "this node requires TLS: use https://\n"
	_ = c.SetDeadline(time.Now().Add(refusalTimeout)) // errors only cost the client the explanation
	_, _ = fmt.Fprintf(c, "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s",
		len(body), body)
	_, _ = io.CopyN(io.Discard, c, httpHeaderBytes) // closing a socket with unread data would reset the connection
}

// take returns what is known of a connection that a server has received.
func (d connGate) take(handed net.Conn) *acceptedConn {
	if a, ok := d.waiting.LoadAndDelete(handed); ok {
		return a.(*acceptedConn)
	}
	if d.acceptor == nil {
		return &acceptedConn{
			Conn: handed, caller: caller.Caller{Kind: caller.Insecure, Address: handed.RemoteAddr().String()},
		}
	}
	return &acceptedConn{Conn: handed} // the gateway's connection within the process
}

// ServerHandshake implements credentials.TransportCredentials.
func (d connGate) ServerHandshake(handed net.Conn) (net.Conn, credentials.AuthInfo, error) {
	a := d.take(handed)
	if _, secure := a.Conn.(*tls.Conn); !secure && a.caller.Kind == caller.Insecure && d.acceptor != nil {
		conn, err := d.acceptor.AcceptChecksums(a.Conn) // gRPC has set a deadline
		if err != nil {
			_ = a.Close() // releases its slot
			return nil, nil, err
		}
		a.Conn = conn
	}
	if a.caller.Kind == caller.Node || checksum.IsOn(a.Conn) { // without TLS, only nodes ask for checksums
		d.passToPeers(handed, a)
		return nil, nil, credentials.ErrConnDispatched
	}
	return a, a, nil
}

// Clone implements credentials.TransportCredentials.
func (d connGate) Clone() credentials.TransportCredentials { return d }

// security returns the kind of connections that the node accepts.
func (c *Config) security() clusterpb.Security {
	if c.Acceptor == nil {
		return clusterpb.Security_SECURITY_UNSPECIFIED
	}
	return c.Acceptor.Security()
}
