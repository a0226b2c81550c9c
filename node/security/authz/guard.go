package authz

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// Guard admits the calls of one node. It knows no users until a Store gives it the rules. It is safe for concurrent
// use.
type Guard struct {
	now         func() time.Time
	rules       atomic.Pointer[rules]
	rulesLoaded atomic.Bool // the rules have been read from `sys` since the node started
	logins      *logins
	extensions  extensions
	meters      sync.Map    // of *meter, by meterKey
	publicCalls callsByHost // the open calls of public methods, except those in knownLogins
	knownLogins callsByHost // the open logins of callers with a certificate or a token
	audit       *audit

	mu        sync.Mutex
	longLived map[*Pass]struct{} // the calls without a time limit; see Pass.MarkLongLived
}

// Call is a call that asks for admission.
type Call struct {
	Method *Method
	Caller caller.Caller
	// Request is nil for a stream.
	Request any
	// Token is what the client got from Login, or empty.
	Token string
	// Keyspaces is needed for etcd's API.
	Keyspaces Keyspaces
}

// Keyspaces lets a guard look up the keyspace and the leases that a call refers to.
type Keyspaces interface {
	// KeyspaceOf returns the keyspace of the call with this context, and its name.
	KeyspaceOf(context.Context, *Method) (base.KeyspaceID, string, error)
	// LeaseKeys returns the keys of a lease, and whether it exists.
	LeaseKeys(ctx context.Context, ks base.KeyspaceID, id int64) (keys [][]byte, exists bool, err error)
}

// Pass is the state of an admitted call. It holds the caller's permissions and meters until End is called.
type Pass struct {
	Call
	// Keyspace is Cluster outside etcd's API.
	Keyspace     base.KeyspaceID
	keyspaceName string

	guard          *Guard
	login          *user                    // the owner of the token
	needs          Permissions              // the request needs one of these permissions
	heldRules      *rules                   // replacing these rules waits until the call releases them
	cancel         context.CancelCauseFunc  // ends a long-lived call; set by MarkLongLived
	latestDecision atomic.Pointer[decision] // for a long-lived call, it is replaced whenever the rules change
	firstDecision  decision                 // the decision at admission
	meters         [2]*meter                // indexed by userMeter and keyspaceMeter; nil if that meter does not apply

	watches atomic.Int64 // the total weight of the call's watches
}

// decision holds what a call may do, and the rules from which that was derived.
type decision struct {
	access
	rules *rules
}

// ErrPermissionLost ends a long-lived call whose caller has lost a permission. Its code is Unavailable, so that clients
// open the stream again. On the new stream, each request is checked against the remaining permissions.
var ErrPermissionLost = status.Error(codes.Unavailable, "etcdserver: the caller's permissions have changed")

var errRulesNotLoaded = &base.Fenced{Reason: "this node has not read the cluster's users yet"}

var errNoCertificate = &deniedError{
	code:   codes.Unauthenticated,
	reason: "this call needs a client certificate",
	remedy: "an admin issues one with cairn user add",
}

// deniedError refuses a call. The caller gets the reason and the remedy, and the audit trail only the reason.
type deniedError struct {
	code           codes.Code
	reason, remedy string
}

func (e *deniedError) Error() string { return e.reason + ": " + e.remedy }

// GRPCStatus lets package status convert the error.
func (e *deniedError) GRPCStatus() *status.Status { return status.New(e.code, e.Error()) }

// NewGuard returns a guard that writes the audit trail to log. unixMicros is the wall clock, by which tokens expire.
func NewGuard(log *slog.Logger, unixMicros func() int64) *Guard {
	g := &Guard{
		now:       func() time.Time { return time.UnixMicro(unixMicros()) },
		logins:    newLogins(),
		audit:     newAudit(log),
		longLived: make(map[*Pass]struct{}),
	}
	g.rules.Store(newRules(nil))
	return g
}

// RecordEvents sets a function that receives each audit record as an event, in addition to the log.
func (g *Guard) RecordEvents(record func(*clusterpb.Event)) { g.audit.events.Store(&record) }

// Screen refuses a call that its kind of caller may never make, such as an anonymous call of an admin's method. It does
// not depend on users and roles, so it works before the node has read them. For a method that only nodes may call, it
// is the whole check.
func (g *Guard) Screen(c *Call) error {
	bestCase := adminPermissions
	switch c.Caller.Kind {
	case caller.Node, caller.Insecure:
		return nil
	case caller.User, caller.LocalAdmin:
	case caller.Joiner:
		bestCase = Public | Joiner
	default:
		bestCase = Public
		if c.Method.Etcd && c.Token != "" {
			bestCase = rootPermissions
		}
	}
	if bestCase&c.Method.Needs != 0 {
		return nil
	}
	p := Pass{Call: *c, guard: g, needs: c.Method.Needs}
	p.login, _ = g.useToken(g.rules.Load(), c.Token) // only to name the user in the audit log
	return p.refuse(p.denial())
}

// Admit checks a call, including the keys and leases of its request. If it returns a pass, End must be called.
func (g *Guard) Admit(ctx context.Context, c Call) (*Pass, error) {
	p := &Pass{Call: c, guard: g, needs: c.Method.Needs, heldRules: g.acquireRules()}
	p.firstDecision.rules = p.heldRules
	p.latestDecision.Store(&p.firstDecision)
	if err := p.admit(ctx); err != nil {
		p.release()
		return nil, err
	}
	assert.Debug(p.needs == Public || p.Has(p.needs), "a call is admitted without a permission that it needs")
	assert.Debug(!p.Has(Node) || p.Caller.Kind == caller.Node || p.Caller.Kind == caller.Insecure,
		"a client has the permissions of a node")
	assert.Debug(p.Caller.Kind != caller.Anonymous || !p.Has(Operator|Admin),
		"a caller without a certificate has a cluster role")
	if p.needs != Keys {
		p.releaseRules() // this call may itself change the rules, and must not wait for its own end
	}
	return p, nil
}

// acquireRules returns the current rules, which must be released.
func (g *Guard) acquireRules() *rules {
	for {
		r := g.rules.Load()
		r.requests.Add(1)
		if g.rules.Load() == r {
			return r
		}
		r.release()
	}
}

func (p *Pass) admit(ctx context.Context) (err error) {
	if p.needs == Public {
		return nil // also with an expired token, which etcd's client sends when it logs in again
	}
	var badToken error
	if p.Method.Etcd {
		if p.Token != "" {
			p.login, badToken = p.guard.useToken(p.heldRules, p.Token)
		}
		if badToken != nil && p.Caller.Kind != caller.Insecure {
			return p.refuse(badToken)
		}
		p.Keyspace, p.keyspaceName, err = p.Keyspaces.KeyspaceOf(ctx, p.Method)
		if err != nil {
			return err
		}
	}
	p.firstDecision.access, err = p.heldRules.accessOf(p.Caller, p.login, p.Keyspace)
	if err != nil {
		if badToken != nil {
			err = badToken
		} else if !p.Method.Etcd {
			err = errNoCertificate
		}
		return p.refuse(err)
	}
	p.needs = p.Method.neededBy(p.Request, p.firstDecision.user)
	if p.needs&p.firstDecision.permissions == 0 {
		return p.refuse(p.denial())
	}
	if err := p.startMeters(); err != nil {
		return err
	}
	if p.Request == nil {
		return nil
	}
	return p.Check(ctx, p.Request)
}

// denial returns the error for a caller without the permission that the call needs.
func (p *Pass) denial() error {
	anonymous := p.Caller.Kind == caller.Anonymous
	switch {
	case p.Method.Etcd && anonymous && p.Token == "":
		return rpctypes.ErrGRPCUserEmpty
	case p.Method.Etcd:
		return rpctypes.ErrGRPCPermissionDenied
	case anonymous:
		return errNoCertificate
	}
	if role := p.neededRole(); role != "" {
		denied := &deniedError{
			code:   codes.PermissionDenied,
			reason: fmt.Sprintf("%s does not have the role %s", p.Caller, role),
			remedy: "an admin grants it with cairn user grant",
		}
		if p.Caller.Kind == caller.User && !p.guard.rulesLoaded.Load() {
			denied.reason += " on this node, which has not read the cluster's users yet"
			denied.remedy = "run cairn status on its machine"
		}
		return denied
	}
	return status.Error(codes.PermissionDenied, "only nodes may make this call")
}

// neededRole returns the lowest role of the cluster that permits the call, or "" if none does.
func (p *Pass) neededRole() string {
	for _, role := range []string{"viewer", "operator", "admin"} {
		if clusterRoles[role]&p.needs != 0 {
			return role
		}
	}
	return ""
}

// advice returns what the audit trail adds to a refusal. etcd's clients recognize errors by their text, so the error
// itself cannot name a missing role.
func (p *Pass) advice(err error) string {
	role := p.neededRole()
	if !errors.Is(err, rpctypes.ErrGRPCPermissionDenied) || role == "" ||
		p.needs&rootPermissions != 0 || p.Caller.Kind == caller.Insecure {
		return ""
	}
	return " (needs a certificate with the role " + role + ")"
}

// refuse records a refusal, and returns it.
func (p *Pass) refuse(err error) error {
	p.guard.audit.recordRefusal(p, p.Request, err)
	return err
}

// Has reports whether the caller has one of the permissions now.
func (p *Pass) Has(set Permissions) bool { return p.latestDecision.Load().permissions&set != 0 }

// MarkLongLived marks a call as long-lived: it has no time limit, like a stream. Changes of the rules no longer wait
// for it. Instead they cancel the returned context with ErrPermissionLost if the caller has lost any permission. The
// expiry of a token does not end the call.
func (p *Pass) MarkLongLived(ctx context.Context) context.Context {
	assert.Debug(p.cancel == nil, "a call is marked as long-lived twice")
	ctx, p.cancel = context.WithCancelCause(ctx)
	g := p.guard
	g.mu.Lock()
	defer g.mu.Unlock()
	g.longLived[p] = struct{}{}
	p.decideAgain(g.rules.Load())
	p.releaseRules()
	assert.Debug(p.heldRules == nil, "a change of the rules would wait for a long-lived call")
	return ctx
}

// decideAgain applies new rules to a long-lived call, and cancels the call if its caller has lost a permission.
func (p *Pass) decideAgain(r *rules) {
	old := p.latestDecision.Load()
	if old.rules == r || p.needs == Public {
		return
	}
	a, err := r.accessOf(p.Caller, p.login, p.Keyspace)
	if err != nil || !a.includes(&old.access) {
		p.cancel(ErrPermissionLost)
	}
	p.latestDecision.Store(&decision{a, r})
}

// KeyspaceName returns the name by which a call of etcd's API has selected its keyspace.
func (p *Pass) KeyspaceName() string { return p.keyspaceName }

// End ends a call with the status that the client gets.
func (p *Pass) End(err error) {
	p.release()
	if _, revokes := p.Request.(*pb.LeaseRevokeRequest); revokes && errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
		p.guard.audit.recordRefusal(p, p.Request, err) // a range has refused it; see Writable
	}
	p.guard.audit.recordCall(p, err)
}

func (p *Pass) release() {
	p.stopMeters()
	p.releaseRules()
	if p.cancel != nil {
		p.cancel(nil)
		p.guard.mu.Lock()
		defer p.guard.mu.Unlock()
		delete(p.guard.longLived, p)
	}
}

func (p *Pass) releaseRules() {
	if p.heldRules != nil {
		p.heldRules.release()
		p.heldRules = nil
	}
}

// enforce replaces the rules. It returns when the long-lived calls follow the new rules and all requests admitted under
// the old rules have ended, or after drainTimeout. It must not be called concurrently.
func (g *Guard) enforce(realms []*clusterpb.Realm) {
	r := newRules(realms)
	old := g.rules.Swap(r)
	old.release()
	g.mu.Lock()
	for p := range g.longLived {
		p.decideAgain(r)
	}
	g.mu.Unlock()
	g.forgetMeters(r)
	limit := time.NewTimer(drainTimeout)
	defer limit.Stop()
	select {
	case <-old.drained:
	case <-limit.C:
	}
}
