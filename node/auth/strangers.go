package auth

import (
	"net/netip"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// strangers counts the open calls of callers that have proved nothing, by host. The zero value is empty.
type strangers struct {
	mu    sync.Mutex
	calls map[netip.Addr]int
}

// Receive is called before a request is read, which may take megabytes. It limits the calls of a host that has neither a certificate nor a token.
// Unless it fails, done must be called when the call ends; done is nil for other callers. It does not block.
func (g *Guard) Receive(c *Call) (done func(), err error) {
	if c.Caller.Kind != caller.Anonymous {
		return nil, nil
	}
	if _, err := g.rules.Load().verifyToken(c.Token, time.Time{}); err == nil {
		return nil, nil // even if it has expired: all requests of a client then log in again at once, and send it along
	}
	host := hostOf(c.Caller.Address)
	done = func() { g.strangers.add(host, -1) }
	if g.strangers.add(host, 1) > strangerCalls {
		done()
		p := Pass{Call: *c, guard: g}
		return nil, p.refuse(&base.Throttled{What: "limit of anonymous calls", RetryAfter: rateBurst})
	}
	return done, nil
}

func (s *strangers) add(host netip.Addr, n int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls == nil {
		s.calls = make(map[netip.Addr]int)
	}
	if s.calls[host] += n; s.calls[host] == 0 {
		delete(s.calls, host)
	}
	return s.calls[host]
}
