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
	"github.com/cairndb/cairn/internal/openfiles"
	"github.com/cairndb/cairn/internal/platform"
)

// This file finds out who is at the other end of a connection, and passes that to the gRPC and HTTP servers.

// Acceptor verifies the callers of new TCP connections. trust.Credentials implements it.
type Acceptor interface {
	AcceptPlain(net.Conn) error
	AcceptTLS(context.Context, net.Conn) (*tls.Conn, caller.Caller, error)
	Origin(net.Conn) (host string, node bool)
	Security() clusterpb.Security
}

// accepted is a connection whose caller is known. It implements credentials.AuthInfo.
type accepted struct {
	net.Conn // for reading and writing
	caller   caller.Caller
	slot     *openfiles.Slot // nil within the process
	receiver *receiver       // likewise
}

// Close implements net.Conn.
func (a *accepted) Close() error {
	defer a.slot.Release()
	if a.receiver != nil {
		defer a.receiver.close()
	}
	return a.Conn.Close()
}

// AuthType implements credentials.AuthInfo.
func (*accepted) AuthType() string { return "cairn" }

// connOf returns the connection of a gRPC request.
func connOf(ctx context.Context) *accepted {
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.AuthInfo.(*accepted); ok {
			return a
		}
	}
	return &accepted{}
}

// doorway holds accepted connections until their server takes them. It implements the server side of
// credentials.TransportCredentials, so that gRPC gets the socket itself and can set its options.
type doorway struct {
	credentials.TransportCredentials
	acceptor Acceptor // nil: all connections are plain
	waiting  *sync.Map
	slots    *openfiles.Table // of all listeners
	backlog  *backlog
}

func newDoorway(a Acceptor, logger *slog.Logger) doorway {
	files := platform.MaxOpenFiles()
	slots := openfiles.NewTable(files/openfiles.ClientsShare, files/openfiles.SpareShare, logger)
	return doorway{insecure.NewCredentials(), a, new(sync.Map), slots, newBacklog(logger)}
}

// accept verifies the caller of a connection that starts with the given protocol. It returns what to hand to a server,
// and the protocol for choosing that.
func (d doorway) accept(
	ctx context.Context, raw net.Conn, slot *openfiles.Slot, first protocol,
) (handed net.Conn, _ protocol, err error) {
	a := &accepted{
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
		if conn, a.caller, err = d.acceptor.AcceptTLS(ctx, raw); err != nil {
			return nil, first, err
		}
		a.Conn, first = conn, protocolGRPC
		if a.caller.Kind == caller.Node {
			slot.Release()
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
	a.receiver = d.backlog.newReceiver(raw, first == protocolHTTP)
	d.waiting.Store(handed, a)
	return handed, first, nil
}

// origin returns the name under which limits count a new connection, and whether a node is known to be there.
func (d doorway) origin(raw net.Conn) (host string, node bool) {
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
func (d doorway) take(handed net.Conn) *accepted {
	if a, ok := d.waiting.LoadAndDelete(handed); ok {
		return a.(*accepted)
	}
	if d.acceptor == nil {
		return &accepted{
			Conn: handed, caller: caller.Caller{Kind: caller.Insecure, Address: handed.RemoteAddr().String()},
		}
	}
	return &accepted{Conn: handed} // the gateway's connection within the process
}

// ServerHandshake implements credentials.TransportCredentials.
func (d doorway) ServerHandshake(handed net.Conn) (net.Conn, credentials.AuthInfo, error) {
	a := d.take(handed)
	return a, a, nil
}

// Clone implements credentials.TransportCredentials.
func (d doorway) Clone() credentials.TransportCredentials { return d }

// security returns the kind of connections that the node accepts.
func (c *services) security() clusterpb.Security {
	if c.Acceptor == nil {
		return clusterpb.Security_SECURITY_UNSPECIFIED
	}
	return c.Acceptor.Security()
}
