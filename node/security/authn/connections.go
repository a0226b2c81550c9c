package authn

import (
	"context"
	"crypto/x509"
	"fmt"
	"maps"
	"math"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// identity is the other end of a connection, with what is needed to check it again.
type identity struct {
	caller.Caller
	chains      [][]*x509.Certificate // for a user: the verified chains, each from its certificate to a root
	presented   []*x509.Certificate   // for a node: the certificates that it has sent
	connectedAt time.Time             // when the connection was established
	departedAt  time.Time             // when the node was first seen to be decommissioned
}

// account is a set of connections with a common limit.
type account struct {
	name  string
	limit int
}

// accounts returns the accounts against which a connection counts. files is the process's limit of open files.
func (id identity) accounts(raw net.Conn, files int) []account {
	own := account{id.String(), min(maxConnections, files/accountDivisor)}
	clients := account{"all clients", files / platform.ClientsShare}
	switch id.Kind {
	case caller.Node:
		return []account{{own.name, math.MaxInt}}
	case caller.Anonymous:
		own.name = "host " + caller.Network(raw.RemoteAddr().String()).String()
		return []account{own, {"clients without a certificate", files / anonymousDivisor}, clients}
	}
	return []account{own, clients}
}

// connections holds the TLS connections, so that each can be closed when its credentials expire or are revoked.
type connections struct {
	maxFiles int // the process's limit of open files

	mu        sync.Mutex
	open      map[net.Conn]identity
	count     map[string]int  // the number of open connections, by account name
	nodeHosts map[string]bool // hosts at which a node has authenticated since the start
}

// Origin returns the key for the per-host limits of a new connection, and whether a node has authenticated from its
// address. The key is normally the caller's network. A node's address is its own key, so that other machines of that
// network cannot use up the node's limit.
func (c *Credentials) Origin(raw net.Conn) (host string, isNodeHost bool) {
	c.conns.mu.Lock()
	defer c.conns.mu.Unlock()
	if host := hostOf(raw); c.conns.nodeHosts[host] {
		return host, true
	}
	return caller.Network(raw.RemoteAddr().String()).String(), false
}

// track registers a connection for closeInvalid, and enforces the limits of connections. It checks the identity again
// after the registration, so that a revocation since the handshake is not missed.
func (c *Credentials) track(raw net.Conn, id identity) error {
	s := &c.conns
	s.mu.Lock()
	if s.open == nil {
		s.open, s.count, s.nodeHosts = make(map[net.Conn]identity), make(map[string]int), make(map[string]bool)
	}
	accounts := id.accounts(raw, s.maxFiles)
	for _, a := range accounts {
		if s.count[a.name] >= a.limit {
			s.mu.Unlock()
			return fmt.Errorf("reached the limit of %d connections for %s; the process may open %d files",
				a.limit, a.name, s.maxFiles)
		}
	}
	for _, a := range accounts {
		s.count[a.name]++
	}
	_, isTracked := s.open[raw]
	assert.Debug(!isTracked, "a connection is counted twice")
	id.connectedAt = c.cfg.Now()
	c.clients.onOpened(id, id.connectedAt)
	s.open[raw] = id
	if id.Kind == caller.Node {
		s.nodeHosts[hostOf(raw)] = true
	}
	s.mu.Unlock()
	return c.checkIdentity(id)
}

// closeInvalid closes the connections whose credentials have expired or were revoked, and stops tracking all closed
// connections.
func (c *Credentials) closeInvalid() {
	s := &c.conns
	s.mu.Lock()
	open := maps.Clone(s.open)
	s.mu.Unlock()
	for raw, id := range open {
		if !isClosed(raw) {
			err := c.checkIdentity(id)
			if err == nil || c.inDepartureGrace(raw, id) {
				continue
			}
			if raw.Close() == nil && c.logLimiter.admit(err.Error(), c.cfg.Now()) {
				c.cfg.Logger.Info("closed a connection", "host", hostOf(raw), "reason", err)
			}
		}
		c.forget(raw)
	}
}

// inDepartureGrace reports whether a connection is that of a node which has just been decommissioned, and still
// forwards the last requests of its clients. A node that was removed by force gets no such grace period.
func (c *Credentials) inDepartureGrace(raw net.Conn, id identity) bool {
	if id.Kind != caller.Node || !c.cfg.Registry.Record(id.Node).GetDecommissioned() {
		return false
	}
	s := &c.conns
	s.mu.Lock()
	defer s.mu.Unlock()
	id, open := s.open[raw]
	if open && id.departedAt.IsZero() {
		id.departedAt = time.Now()
		s.open[raw] = id
	}
	return open && time.Since(id.departedAt) < base.DepartureTimeout
}

// closeUnrecorded closes the connection of each peer that has a node certificate, but still has no record in `sys`
// after recordWait. Such a certificate may be forged.
func (c *Credentials) closeUnrecorded(ctx context.Context, sys sysrecords.KV) error {
	c.conns.mu.Lock()
	open := maps.Clone(c.conns.open)
	c.conns.mu.Unlock()
	maps.DeleteFunc(open, func(_ net.Conn, id identity) bool {
		return id.Kind != caller.Node || c.cfg.Now().Sub(id.connectedAt) < recordWait ||
			c.cfg.Registry.Record(id.Node).GetPublicKey() != nil
	})
	if len(open) == 0 {
		return nil
	}
	nodes, err := sysrecords.Nodes(ctx, sys)
	if err != nil {
		return err
	}
	for raw, id := range open {
		if !slices.ContainsFunc(nodes, func(n *metapb.NodeRecord) bool { return n.NodeId == uint64(id.Node) }) &&
			raw.Close() == nil {
			c.cfg.Logger.Warn(
				"closed the connection of a node that has a certificate, but no record: the CA may be stolen",
				"host", hostOf(raw), "peer", id.Node, "remedy", "cairn ca rotate --now")
		}
	}
	return nil
}

func (c *Credentials) forget(raw net.Conn) {
	s := &c.conns
	s.mu.Lock()
	defer s.mu.Unlock()
	id, ok := s.open[raw]
	if !ok {
		return
	}
	delete(s.open, raw)
	c.clients.onClosed(id, c.cfg.Now())
	for _, a := range id.accounts(raw, s.maxFiles) {
		assert.Debug(s.count[a.name] > 0, "a connection leaves an account that has not counted it")
		s.count[a.name]--
		if s.count[a.name] == 0 {
			delete(s.count, a.name)
		}
	}
}

// isClosed reports whether a socket was closed by its owner. It makes no system call.
func isClosed(c net.Conn) bool {
	socket, ok := c.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := socket.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}

// checkIdentity returns an error if an identity that was verified is no longer valid.
func (c *Credentials) checkIdentity(id identity) error {
	switch id.Kind {
	case caller.Node:
		r := c.cfg.Registry.Record(id.Node)
		if liveness.IsFinal(r.GetState()) {
			return fmt.Errorf("%s was removed from the cluster", id.Node)
		}
		if string(r.GetPublicKey()) != id.Key { // the registry lacks this key, so the certificate must still be valid
			_, err := c.identify(id.presented)
			return err
		}
	case caller.Joiner:
		// A caller that has just joined must receive its response, even if its token is now invalid. That happens if it
		// has replaced a lost node, because every removal invalidates all tokens.
		if c.nodeWithKey([]byte(id.Key)) == nil &&
			!slices.ContainsFunc(c.tokens(false /* includeEnded */), func(t pki.Token) bool {
				return t.ID == id.Name
			}) {
			return fmt.Errorf("join token %s has ended", id.Name)
		}
	case caller.User:
		return c.checkUser(id)
	}
	return nil
}

func (c *Credentials) checkUser(id identity) error {
	v, now := c.view.Load(), c.cfg.Now()
	serial := pki.Serial(id.chains[0][0])
	valid := func(chain []*x509.Certificate) bool {
		expired := slices.ContainsFunc(chain, func(c *x509.Certificate) bool { return now.After(c.NotAfter) })
		return !expired && v.userRoots[string(chain[len(chain)-1].Raw)]
	}
	if _, revoked := v.state.Trust.GetRevoked()[serial]; revoked {
		return fmt.Errorf("certificate %s of user %s was revoked", serial, id.Name)
	}
	if !slices.ContainsFunc(id.chains, valid) {
		return fmt.Errorf("certificate %s of user %s has expired, or its CA is no longer trusted", serial, id.Name)
	}
	return nil
}
