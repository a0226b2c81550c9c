package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// Router sends the requests of your database's clients to the leaders of its shards. It finds the leader, follows
// redirects, corrects the map, and never repeats a request that may have taken effect, unless that is harmless.
//
// [Router.Do] works with any protocol. If the database speaks gRPC, [Router.DialOption] is all that you need. A Router
// is safe for concurrent use.
type Router struct {
	// Probe asks a copy whether it would serve a request, with a call that has no effect, such as a read. It returns
	// nil if so, and otherwise the same errors as send in [Router.Do]. It is enough to check that the copy answers.
	// Probes run concurrently, and must return when their context ends. Set Probe before the first request.
	//
	// If the leader in the map has refused a request, or has not answered its latest one, the router probes the copies
	// in parallel, and sends the request only to a copy whose probe has succeeded. Without a probe, it has to try one
	// copy after another with the request itself. A copy that hangs then holds the request until its deadline.
	//
	// The calls that [Router.DialOption] routes need no Probe, because they default to gRPC's health check.
	Probe func(context.Context, Request, Target) error

	routes Routes

	mu       sync.Mutex
	failures uint64                // counts the attempts that got no answer
	silent   map[string]unanswered // endpoints whose latest attempt got no answer
}

// unanswered is an attempt that got no answer.
type unanswered struct {
	Target
	number uint64 // from Router.failures
}

// Routes is the part of a [ShardMap] that a Router uses.
type Routes interface {
	Partition() shard.Partition
	Len() int
	At(routingKey string) ShardRoute
	Route(shard.ID) ShardRoute
	Heal(ShardRoute)
	Endpoints() []string
}

// Request describes a request to a [Router].
type Request struct {
	Key string // selects the shard as in [ShardMap.Find]
	// IsRoutingKey makes Key select the shard as in [ShardMap.At], so that it is not hashed.
	IsRoutingKey bool
	// Shard selects the shard instead of Key, if it is set. The request fails with [ErrNoShard] if that shard has been
	// split or merged.
	Shard *shard.ID
	// Idempotent is set if it is harmless to execute the request twice, as for a read. A plain put is not idempotent in
	// this sense, because its second execution can overwrite the write of another client.
	Idempotent bool
}

// Target is the copy to which one attempt of a request goes.
type Target struct {
	Shard    shard.ID
	Endpoint string
	Epoch    shard.Epoch // the latest epoch of the shard that the client knows
}

// NotLeader reports that a copy has refused a request without executing it, because the copy does not lead. Its fields
// name the leader that the copy knows, if any. A gRPC handler can return a *NotLeader as it is.
//
// In a partitioned group, the database answers for the local copy whose span contains the request's key, even if the
// client has expected another shard.
type NotLeader struct {
	Epoch    shard.Epoch // from shard.Copy.Epoch
	Endpoint string      // from shard.Copy.Leader
	// Shard and Span identify the copy's shard in a partitioned group. Without Span, the router follows the redirect
	// there, but cannot correct the map.
	Shard shard.ID
	Span  *shard.Span
	// NoCopy reports that the node has no copy for the key. If no node of the route has one, the router tries the other
	// nodes of the group.
	NoCopy bool
}

func (e *NotLeader) Error() string { return "the copy does not lead" }

// NewRouter returns a router for the shards of a map. It holds no resources, so it need not be closed.
func NewRouter(routes Routes) *Router {
	return &Router{routes: routes, silent: map[string]unanswered{}}
}

// Do calls send for one copy after another, until the shard's leader has answered. send makes one attempt, and its
// error tells Do how to continue:
//
//   - [*NotLeader]: the copy has refused the request. Do tries the leader that the copy names, or another copy.
//   - [*Unavailable]: the request was not sent, for example because the connection was refused. Do tries another copy.
//   - [*Ambiguous]: the request was sent, but no answer arrived. Do returns the error, unless req is idempotent.
//   - Do returns nil and all other errors unchanged.
//
// Do gives up with [*Unavailable] when ctx ends, or after 30 seconds if ctx has no deadline. It returns [*Ambiguous]
// instead if some attempt was ambiguous. send must not use its context after it has returned.
//
// Set [Router.Probe], so that Do sends no request to a copy that hangs.
func (r *Router) Do(ctx context.Context, req Request, send func(context.Context, Target) error) error {
	return r.do(ctx, req, send, nil /* defaultProbe */)
}

// do implements Do. It uses defaultProbe, which may be nil, unless r.Probe is set.
func (r *Router) do(ctx context.Context, req Request, send, defaultProbe func(context.Context, Target) error) error {
	search := leaderSearch{router: r, req: req, probe: defaultProbe, lastFailure: noCopyInMap}
	if r.Probe != nil {
		search.probe = func(ctx context.Context, to Target) error { return r.Probe(ctx, req, to) }
	}
	defer search.stopProbes()
	_, hasDeadline := ctx.Deadline()
	for start := now(); ; search.attempts++ {
		search.backOff(ctx)
		search.recordProbes()
		route, err := r.routeOf(req)
		if err != nil && search.ambiguous {
			return search.giveUp(err)
		} else if err != nil {
			return err
		}
		to, ok := search.choose(ctx, route)
		switch {
		case ctx.Err() != nil:
			return search.giveUp(ctx.Err())
		case !hasDeadline && since(start) > routingTimeout:
			return search.giveUp(context.DeadlineExceeded)
		case !ok:
			continue
		}
		assert.Debug(!search.ambiguous || req.Idempotent, "a request is sent again although it may have taken effect")
		err = r.attempt(ctx, req, to, send)
		if retry := search.recordAttempt(to, err); !retry {
			return err
		}
	}
}

// routeOf returns the present route of a request.
func (r *Router) routeOf(req Request) (ShardRoute, error) {
	partition := r.routes.Partition()
	switch {
	case req.Shard == nil:
		return r.routes.At(req.routingKey(partition)), nil
	case partition != shard.Modulo:
		if route := r.routes.Route(*req.Shard); route.Epoch > 0 || len(route.Copies) > 0 {
			return route, nil
		}
		return ShardRoute{}, fmt.Errorf("shard %d: %w", *req.Shard, ErrNoShard)
	case int(*req.Shard) >= r.routes.Len():
		return ShardRoute{}, fmt.Errorf("shard %d does not exist: the group has %d shards", *req.Shard, r.routes.Len())
	}
	return r.routes.Route(*req.Shard), nil
}

func (req Request) routingKey(p shard.Partition) string {
	if req.IsRoutingKey {
		return req.Key
	}
	return routingKey(p, req.Key)
}

// targetKey is the context key of the routedTarget of the running attempt.
type targetKey struct{}

type routedTarget struct {
	Target
	router *Router // an attempt may call another database, whose router must ignore the target
}

// withTarget returns a context whose gRPC calls go to a target.
func (r *Router) withTarget(ctx context.Context, to Target) context.Context {
	return context.WithValue(ctx, targetKey{}, routedTarget{to, r})
}

// attempt calls send once. It cancels an idempotent request when another copy has taken over, because the former leader
// may never answer. Other requests keep waiting, since only an answer can reveal their outcome.
func (r *Router) attempt(ctx context.Context, req Request, to Target, send func(context.Context, Target) error) error {
	assert.Debug(to.Endpoint != "", "a request is sent to no endpoint")
	ctx = r.withTarget(ctx, to)
	if !req.Idempotent {
		return send(ctx, to)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := afterFunc(maxRoutingPause, func() { // most attempts end earlier, and so need no goroutine
		for ; ctx.Err() == nil; pause(ctx, maxRoutingPause) {
			route, err := r.routeOf(req)
			if err != nil || route.Epoch > to.Epoch && route.Leader.Endpoint != to.Endpoint {
				cancel()
			}
		}
	})
	defer stop()
	err := send(ctx, to)
	if errors.Is(err, context.Canceled) && ctx.Err() != nil {
		return &Ambiguous{Cause: err}
	}
	return err
}

// recordAnswer records whether an endpoint has answered an attempt.
func (r *Router) recordAnswer(to Target, answered bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if answered {
		delete(r.silent, to.Endpoint)
		return
	}
	if len(r.silent) >= maxNodes {
		clear(r.silent)
	}
	r.failures++
	r.silent[to.Endpoint] = unanswered{to, r.failures}
}

// candidates returns the endpoints of a shard in the order in which to try them. The leader comes first, unless it has
// not answered its latest attempt. The map may then be stale, because it may come from a Cairn node on the same dead
// machine, whereas the other copies know the new leader. Observers and copies that are out of sync come last in any
// case: they are the most likely to be down, and a write that gets no answer cannot be repeated.
func (r *Router) candidates(route ShardRoute) []string {
	endpoints := append(make([]string, 0, len(route.Copies)+1), route.Leader.Endpoint)
	var nonVoters []string
	for _, c := range route.Copies {
		switch {
		case c.Endpoint == route.Leader.Endpoint:
		case route.Leader.Voter && !c.Voter: // if not even the leader votes, the roles in the map are outdated
			nonVoters = append(nonVoters, c.Endpoint)
		default:
			endpoints = append(endpoints, c.Endpoint)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forgetEarlierSilence(route)
	bySilence := func(a, b string) int { return cmp.Compare(r.silent[a].number, r.silent[b].number) }
	slices.SortStableFunc(endpoints, bySilence)
	slices.SortStableFunc(nonVoters, bySilence)
	return slices.DeleteFunc(append(endpoints, nonVoters...), func(endpoint string) bool { return endpoint == "" })
}

// forgetEarlierSilence forgets that the leader of a route was silent, if it has won an election since. r.mu is held.
func (r *Router) forgetEarlierSilence(route ShardRoute) {
	if last, ok := r.silent[route.Leader.Endpoint]; ok && last.Shard == route.ID && last.Epoch < route.Epoch {
		delete(r.silent, last.Endpoint)
	}
}

// noCopyInMap is leaderSearch.lastFailure until the search has tried a copy.
const noCopyInMap = "the map has no copy of the shard"

// leaderSearch is the state of one call of Router.Do.
type leaderSearch struct {
	router   *Router
	req      Request
	attempts int         // determines the pause before the next attempt
	awaited  shard.Epoch // the latest epoch that has ended a pause

	id    shard.ID    // of the route from which queue was filled
	epoch shard.Epoch // of that route
	queue []string    // the endpoints that have not been tried in this round
	// redirect is the leader that the previous copy has named, and redirected reports that the running attempt follows
	// such a redirect.
	redirect   string
	redirected bool
	// sawCopy and sawNoCopy report whether a node with, or without, a copy has refused the request in this round.
	sawCopy, sawNoCopy bool

	// These fields are unused if probe is nil. See router_probe.go.
	probe          func(context.Context, Target) error
	prober         *prober  // nil until the first probe
	presumedLeader Target   // the latest target that has got the request without a probe
	responsive     []string // the endpoints whose probes have succeeded, and that have not got the request since
	awaitsProbes   bool     // the previous attempt has only started probes

	ambiguous   bool // some attempt may have been executed
	lastFailure string
}

// awaiter is a ShardMap, or a type that embeds one.
type awaiter interface {
	await(context.Context, shard.Epoch, func(*shardTable) (ShardRoute, bool)) (ShardRoute, error)
}

// backOff pauses before an attempt. In a partitioned group, the pause ends when the map has a newer leader for the key,
// so that it adds nothing to the pause of a split. A pause that waits for probes also ends when one of them succeeds.
func (s *leaderSearch) backOff(ctx context.Context) {
	if s.awaitsProbes {
		ctx = s.prober.succeeded
	} else if s.attempts < immediateAttempts {
		return
	}
	d := min(time.Duration(s.attempts)*time.Millisecond, maxRoutingPause)
	m, ok := s.router.routes.(awaiter)
	if !ok || s.req.Shard != nil || s.router.routes.Partition() == shard.Modulo {
		pause(ctx, d)
		return
	}
	ctx, cancel := context.WithTimeout(ctx, withJitter(d))
	defer cancel()
	find := func(t *shardTable) (ShardRoute, bool) { return t.at(s.req.routingKey(t.partition)), true }
	if route, err := m.await(ctx, max(s.epoch, s.awaited), find); err == nil {
		s.awaited, s.attempts = route.Epoch, 0
	}
}

// startRound fills the queue. If the previous round has found no copy, the shard has left the nodes of its route, and
// the map has not noticed. The round then includes all nodes of the group.
func (s *leaderSearch) startRound(route ShardRoute) {
	s.queue = s.router.candidates(route)
	if s.sawNoCopy && !s.sawCopy {
		others := ShardRoute{}
		for _, endpoint := range s.router.routes.Endpoints() {
			if !slices.Contains(s.queue, endpoint) {
				others.Copies = append(others.Copies, shard.Member{Endpoint: endpoint})
			}
		}
		s.queue = append(s.router.candidates(others), s.queue...)
	}
	s.sawCopy, s.sawNoCopy = false, false
}

// choose returns the target of the next attempt, or false if there is none yet.
func (s *leaderSearch) choose(ctx context.Context, route ShardRoute) (Target, bool) {
	s.trackRoute(route)
	if s.probe != nil {
		return s.nextProbed(ctx, route)
	}
	return s.next(route)
}

// trackRoute ends the round if the map has a newer route.
func (s *leaderSearch) trackRoute(route ShardRoute) {
	if route.ID != s.id { // a cut is progress, and the new shard is about to serve
		s.attempts = 0
	}
	if route.ID != s.id || route.Epoch > s.epoch {
		s.queue, s.redirect, s.sawNoCopy = nil, "", false
	}
	s.id, s.epoch = route.ID, route.Epoch
}

// next returns the next target of the round, or false if no endpoint of the shard is known.
func (s *leaderSearch) next(route ShardRoute) (Target, bool) {
	if len(s.queue) == 0 {
		s.startRound(route)
	}
	to := Target{Shard: s.id, Epoch: s.epoch, Endpoint: s.redirect}
	s.redirected, s.redirect = s.redirect != "", ""
	if !s.redirected && len(s.queue) > 0 {
		to.Endpoint, s.queue = s.queue[0], s.queue[1:]
	}
	return to, to.Endpoint != ""
}

// recordAttempt records the result of an attempt, and reports whether another attempt should follow.
func (s *leaderSearch) recordAttempt(to Target, err error) (retry bool) {
	refusal, refused := errors.AsType[*NotLeader](err)
	_, unsent := errors.AsType[*Unavailable](err)
	_, ambiguous := errors.AsType[*Ambiguous](err)
	s.router.recordAnswer(to, !unsent && !ambiguous)
	switch {
	case ambiguous && s.req.Idempotent:
		s.ambiguous = true
	case ambiguous, !refused && !unsent:
		return false
	case refused:
		s.follow(refusal, to)
		outdated := refusal.NoCopy || refusal.Endpoint != "" && refusal.Epoch < s.epoch
		s.sawCopy, s.sawNoCopy = s.sawCopy || !outdated, s.sawNoCopy || refusal.NoCopy
	}
	s.lastFailure = fmt.Sprintf("%s: %v", to.Endpoint, err)
	return true
}

// follow makes the next attempt go to the leader that a copy has named. Without a newer epoch, it follows only one
// redirect in a row, so that two outdated copies that name each other do not keep the request from the others.
func (s *leaderSearch) follow(refusal *NotLeader, from Target) {
	moved := ShardRoute{ID: s.id, Epoch: refusal.Epoch, Leader: shard.Member{Endpoint: refusal.Endpoint}}
	canHeal := s.router.routes.Partition() == shard.Modulo
	if !canHeal && refusal.Span != nil { // without a span, the epoch may be that of any successor of the shard
		moved.ID, moved.Span, canHeal = refusal.Shard, *refusal.Span, true
	}
	switch {
	case refusal.Endpoint == "":
	case refusal.Epoch > s.epoch && canHeal:
		s.router.routes.Heal(moved)
		s.epoch, s.redirect, s.queue = refusal.Epoch, refusal.Endpoint, nil
	case refusal.Epoch >= s.epoch && !s.redirected && refusal.Endpoint != from.Endpoint:
		s.redirect = refusal.Endpoint
	}
}

// giveUp returns the error of a search that has run out of time. The error has only the text of the last failure. A
// server that passed on a wrapped *NotLeader would tell its own client that its request had no effect.
func (s *leaderSearch) giveUp(cause error) error {
	cause = fmt.Errorf("found no leader of shard %d (%s): %w", s.id, s.lastFailure, cause)
	if s.ambiguous {
		return &Ambiguous{Cause: cause}
	}
	return &Unavailable{Cause: cause}
}
