package authz

import (
	"net/netip"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// callsByHost counts the open calls of public methods, by host. The zero value is empty.
type callsByHost struct {
	mu    sync.Mutex
	calls map[netip.Addr]int
}

// CheckBeforeRead is called before the server reads a request, which may have megabytes. It limits each host's
// concurrent calls of public methods, because no user's limits apply to them. It refuses calls of other methods if the
// caller has neither a certificate nor a token. Unless done is nil, it must be called when the call ends. It does not
// block.
func (g *Guard) CheckBeforeRead(c *Call) (done func(), err error) {
	public, known := c.Method.Needs == Public, c.Caller.Kind != caller.Anonymous
	if known && !public {
		return nil, nil
	}
	rulesLoaded := g.rulesLoaded.Load() // load this flag first: if it is set, the rules below are from `sys`
	r := g.rules.Load()
	if a, err := r.accessOf(c.Caller, nil, Cluster); known && err == nil && a.permissions&Admin != 0 {
		return nil, nil
	}
	if u, _ := r.ownerOf(c.Token); u != nil {
		known = true // even if the token has expired: a client sends it along when it logs in again
	}
	p := Pass{Call: *c, guard: g, needs: c.Method.Needs}
	calls, limit := &g.publicCalls, maxPublicCalls
	switch {
	case public && known && c.Method.Etcd:
		calls, limit = &g.knownLogins, maxKnownLogins
	case public:
	case known:
		return nil, nil
	case c.Method.Etcd && c.Token != "" && !rulesLoaded:
		return nil, errRulesNotLoaded // the client tries again; after a refusal it would give up its watches
	case c.Method.Etcd && c.Token != "":
		return nil, p.refuse(rpctypes.ErrGRPCInvalidAuthToken)
	default:
		return nil, p.refuse(p.denial())
	}
	host := caller.Network(c.Caller.Address)
	done = func() { calls.add(host, -1) }
	if calls.add(host, 1) > limit {
		done()
		return nil, p.refuse(&base.Throttled{What: "limit of anonymous calls", RetryAfter: rateBurst})
	}
	return done, nil
}

// CheckSize refuses a large request of a public method, before a handler can retain it. req may be nil.
func (m *Method) CheckSize(req any) error {
	if message, ok := req.(proto.Message); ok && m.Needs == Public && proto.Size(message) > PublicRequestBytes {
		return status.Errorf(codes.InvalidArgument, "a request of this method may have at most %d bytes",
			PublicRequestBytes)
	}
	return nil
}

func (s *callsByHost) add(host netip.Addr, n int) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls == nil {
		s.calls = make(map[netip.Addr]int)
	}
	s.calls[host] += n
	assert.Debug(s.calls[host] >= 0, "a call of a public method ends twice")
	if s.calls[host] == 0 {
		delete(s.calls, host)
	}
	return s.calls[host]
}
