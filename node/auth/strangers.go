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

// Receive is called before a request is read, which may take megabytes. A caller with neither a certificate nor a token is refused, or limited if
// the method is public. Unless done is nil, it must be called when the call ends. Receive does not block.
func (g *Guard) Receive(c *Call) (done func(), err error) {
	if c.Caller.Kind != caller.Anonymous {
		return nil, nil
	}
	current := g.current.Load() // before the rules
	if _, err = g.rules.Load().verifyToken(c.Token, time.Time{}); err == nil {
		return nil, nil // even if it has expired: all requests of a client then log in again at once, and send it along
	}
	p := Pass{Call: *c, guard: g, needs: c.Method.Needs}
	switch {
	case p.needs == Public:
	case c.Method.Etcd && c.Token != "" && !current:
		return nil, errNotCurrent // the client tries again; after a refusal it would give up its watches
	case c.Method.Etcd && c.Token != "":
		return nil, p.refuse(err)
	default:
		return nil, p.refuse(p.denial())
	}
	host := hostOf(c.Caller.Address)
	done = func() { g.strangers.add(host, -1) }
	if g.strangers.add(host, 1) > strangerCalls {
		done()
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
