package server

import (
	"net"
	"sync"

	"google.golang.org/grpc/credentials"
)

// This file gives the connections of other nodes to a second gRPC server, which has the same services. gRPC has one
// flow-control window for all streams of a server. A client's window must be small, because the node cannot refuse what
// fits into it. The streams of Raft need a large one to fill a long link.

// peerListener is the listener of the server for other nodes. It is safe for concurrent use.
type peerListener struct {
	conns  chan net.Conn // unbuffered, so that no connection is left in it
	closed chan struct{}
	close  func()
}

// peerGate is the connGate of the server for other nodes, whose connections have had their handshake.
type peerGate struct{ connGate }

func newPeerListener() *peerListener {
	l := &peerListener{conns: make(chan net.Conn), closed: make(chan struct{})}
	l.close = sync.OnceFunc(func() { close(l.closed) })
	return l
}

// Accept implements net.Listener.
func (l *peerListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *peerListener) Close() error {
	l.close()
	return nil
}

// Addr implements net.Listener.
func (*peerListener) Addr() net.Addr { return &net.UnixAddr{Net: "peers"} }

// ServerHandshake implements credentials.TransportCredentials.
func (g peerGate) ServerHandshake(handed net.Conn) (net.Conn, credentials.AuthInfo, error) {
	a := g.take(handed)
	return a, a, nil
}

// Clone implements credentials.TransportCredentials.
func (g peerGate) Clone() credentials.TransportCredentials { return g }

// passToPeers passes a connection on to the server for other nodes, or closes it if that server has stopped.
func (d connGate) passToPeers(handed net.Conn, a *acceptedConn) {
	d.waiting.Store(handed, a)
	select {
	case d.peers.conns <- handed:
	case <-d.peers.closed:
		_ = d.take(handed).Close() // nothing was served on it
	}
}
