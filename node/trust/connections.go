package trust

import (
	"crypto/x509"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"syscall"

	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/pki"
)

// identity is the other end of a connection, with what is needed to check it again.
type identity struct {
	caller.Caller
	chains [][]*x509.Certificate // of a user, each from its certificate to a root
}

// account returns the name under which a connection counts against maxConnections.
func (id identity) account(raw net.Conn) string {
	if id.Kind == caller.Anonymous {
		return "host " + hostOf(raw)
	}
	return id.String()
}

// connections holds the TLS connections, so that each can be closed when its credentials end.
type connections struct {
	mu        sync.Mutex
	open      map[net.Conn]identity
	count     map[string]int  // of the open ones, by identity.account
	nodeHosts map[string]bool // hosts at which a node has authenticated since the start
}

func (s *connections) hasNodeAt(host string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.nodeHosts[host]
}

// track adds a connection. It checks the identity afterwards, so that no change between the handshake and a review is missed.
func (c *Credentials) track(raw net.Conn, id identity) error {
	s := &c.conns
	s.mu.Lock()
	if s.open == nil {
		s.open, s.count, s.nodeHosts = make(map[net.Conn]identity), make(map[string]int), make(map[string]bool)
	}
	account := id.account(raw)
	if id.Kind != caller.Node && s.count[account] >= maxConnections {
		s.mu.Unlock()
		return fmt.Errorf("%s has %d connections already", account, maxConnections)
	}
	s.count[account]++
	s.open[raw] = id
	if id.Kind == caller.Node {
		s.nodeHosts[hostOf(raw)] = true
	}
	s.mu.Unlock()
	return c.check(id)
}

// review closes the connections whose credentials have ended, and forgets the closed ones. When it returns, no such connection is open.
func (c *Credentials) review() {
	s := &c.conns
	s.mu.Lock()
	open := maps.Clone(s.open)
	s.mu.Unlock()
	for raw, id := range open {
		if !isClosed(raw) {
			err := c.check(id)
			if err == nil {
				continue
			}
			if raw.Close() == nil && c.complaints.first(err.Error(), c.cfg.Now()) {
				c.cfg.Logger.Info("closed a connection", "host", hostOf(raw), "reason", err)
			}
		}
		s.forget(raw)
	}
}

func (s *connections) forget(raw net.Conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	id, ok := s.open[raw]
	if !ok {
		return
	}
	delete(s.open, raw)
	account := id.account(raw)
	if s.count[account]--; s.count[account] == 0 {
		delete(s.count, account)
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

// check returns an error if an identity that was verified is no longer valid.
func (c *Credentials) check(id identity) error {
	switch id.Kind {
	case caller.Node:
		if liveness.IsFinal(c.cfg.Registry.Record(id.Node).GetState()) {
			return fmt.Errorf("%s was removed from the cluster", id.Node)
		}
	case caller.Joiner:
		// A caller that has just joined must receive its response, even if it has replaced a node and so ended the token.
		if c.owner([]byte(id.Key)) == nil && !slices.ContainsFunc(c.tokens(false), func(t pki.Token) bool { return t.ID == id.Name }) {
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
