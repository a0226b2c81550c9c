// Package caller identifies the caller at the other end of a connection. The code that accepts connections verifies the
// identity and puts it into the context of each request; package node/security/authz decides what the caller may do.
package caller

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/cairndb/cairn/internal/base"
)

// Kind says how a caller was verified.
type Kind uint8

const (
	// Anonymous is a caller that uses TLS without a client certificate. It may still log in with a password.
	// It is the zero value, so a request whose caller was never set is refused.
	Anonymous Kind = iota
	// Insecure is a caller without TLS, on a node that permits that. It has all rights, except where `etcdctl auth
	// enable` restricts them.
	Insecure
	// User has shown a client certificate.
	User
	// LocalAdmin came through the store's admin socket, or runs in the node's process.
	LocalAdmin
	// Joiner has proved that it holds a join token.
	Joiner
	// Node has shown the certificate of a member of the cluster.
	Node
)

// Caller is a verified identity. It holds no secret, so it may be logged.
type Caller struct {
	Kind Kind
	// Name is the common name of a User's certificate, or the id of a Joiner's token.
	Name string
	// Node is the id of a Node.
	Node base.NodeID
	// Key is the public key, in DER, that a Joiner or a Node has shown.
	Key string
	// Address is the remote address of the connection as host:port. It is empty for sockets and within the process.
	Address string
}

type contextKey struct{}

// NewContext returns a context that carries c.
func NewContext(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, contextKey{}, &c)
}

// FromContext returns the caller that ctx carries, or an Anonymous one.
func FromContext(ctx context.Context) Caller {
	if c, ok := ctx.Value(contextKey{}).(*Caller); ok {
		return *c
	}
	return Caller{}
}

// String names the caller as logs and events do, without its address.
func (c Caller) String() string {
	switch c.Kind {
	case Insecure:
		return "insecure"
	case User:
		return "user " + c.Name
	case LocalAdmin:
		return "local admin"
	case Joiner:
		return "token " + c.Name
	case Node:
		return fmt.Sprintf("node %d", c.Node)
	}
	return "anonymous"
}

// Network returns the key by which per-machine limits count an address of the form host:port. For IPv4 the key is the
// IP address. For IPv6 it is the /64 network, because a machine can choose any address in it. All Unix sockets share
// the zero value.
func Network(address string) netip.Addr {
	at, _ := netip.ParseAddrPort(address)
	addr := at.Addr().Unmap()
	if addr.Is6() {
		return netip.PrefixFrom(addr, 64).Masked().Addr()
	}
	return addr
}
