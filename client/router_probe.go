package client

import (
	"context"
	"errors"
	"sync"
)

// A copy that hangs without closing its connections swallows a request, and the outcome of a swallowed write is
// unknown. So a search that has a probe sends the request unasked only to the leader in the map, once for each epoch.
// Otherwise it probes the copies in parallel, and sends the request to a copy whose probe has succeeded.

// prober runs the probes of one search. Only the goroutine of the search calls its methods.
type prober struct {
	ctx    context.Context // ends with the search
	cancel context.CancelFunc
	probe  func(context.Context, Target) error
	wg     sync.WaitGroup
	// pending has the probes whose results were not taken yet. A probe has no time-out, because a slow copy must get
	// its turn too, and a silent copy delays no other.
	pending map[Target]bool

	mu        sync.Mutex
	results   []probeResult
	succeeded context.Context // ends when results has a success, or the search ends
	onSuccess context.CancelFunc
}

// probeResult is the outcome of a probe.
type probeResult struct {
	to  Target
	err error // nil, *NotLeader or *Unavailable
}

// nextProbed is like next, for a search that has a probe. It returns false while it waits for probes.
func (s *leaderSearch) nextProbed(ctx context.Context, route ShardRoute) (Target, bool) {
	s.awaitsProbes = false
	to := Target{Shard: s.id, Epoch: s.epoch, Endpoint: route.Leader.Endpoint}
	if to.Endpoint != "" && to != s.presumedLeader && !s.router.isLeaderSilent(route) {
		s.presumedLeader, s.responsive = to, nil
		return to, true
	}
	if len(s.responsive) > 0 {
		to.Endpoint, s.responsive = s.responsive[0], s.responsive[1:]
		return to, true
	}
	s.startProbes(ctx, route)
	return Target{}, false
}

// startProbes probes the next endpoints of the round.
func (s *leaderSearch) startProbes(ctx context.Context, route ShardRoute) {
	if s.prober == nil {
		s.prober = newProber(ctx, s.probe)
		s.queue = s.router.candidates(route) // one refusal is no reason to ask the other nodes of the group
	}
	s.awaitsProbes = true
	for range maxNewProbes {
		if to, ok := s.next(route); ok {
			s.prober.start(s.router.withTarget(s.prober.ctx, to), to)
			if s.lastFailure == noCopyInMap {
				s.lastFailure = to.Endpoint + " does not answer"
			}
		}
		if len(s.queue) == 0 {
			return
		}
	}
}

// recordProbes records the results that have arrived since the previous call.
func (s *leaderSearch) recordProbes() {
	if s.prober == nil {
		return
	}
	for _, result := range s.prober.take() {
		s.recordAttempt(result.to, result.err)
		if result.err == nil {
			s.responsive = append(s.responsive, result.to.Endpoint)
		}
	}
}

// stopProbes cancels the running probes, and waits for their end.
func (s *leaderSearch) stopProbes() {
	if s.prober != nil {
		s.prober.cancel()
		s.prober.wg.Wait()
	}
}

// isLeaderSilent reports whether the leader of a route has not answered its latest attempt.
func (r *Router) isLeaderSilent(route ShardRoute) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.forgetEarlierSilence(route)
	_, silent := r.silent[route.Leader.Endpoint]
	return silent
}

func newProber(ctx context.Context, probe func(context.Context, Target) error) *prober {
	p := &prober{probe: probe, pending: map[Target]bool{}}
	p.ctx, p.cancel = context.WithCancel(ctx)
	p.succeeded, p.onSuccess = context.WithCancel(p.ctx)
	return p
}

// start probes a target in the background, unless such a probe is pending.
func (p *prober) start(ctx context.Context, to Target) {
	if p.pending[to] {
		return
	}
	p.pending[to] = true
	p.wg.Go(func() {
		err := probeError(p.probe(ctx, to))
		p.mu.Lock()
		defer p.mu.Unlock()
		if ctx.Err() != nil { // the result may be the error of ctx, which says nothing about the copy
			return
		}
		p.results = append(p.results, probeResult{to, err})
		if err == nil {
			p.onSuccess()
		}
	})
}

// take removes the results that have arrived, and returns them.
func (p *prober) take() []probeResult {
	p.mu.Lock()
	defer p.mu.Unlock()
	results := p.results
	p.results = nil
	for _, result := range results {
		delete(p.pending, result.to)
	}
	if p.succeeded.Err() != nil {
		p.succeeded, p.onSuccess = context.WithCancel(p.ctx)
	}
	return results
}

// probeError returns probeResult.err for the error of a probe. A probe has no effect, so its outcome is never in doubt.
// Any other error shows that the copy answers. The request then gets its own error from that copy.
func probeError(err error) error {
	if ambiguous, ok := errors.AsType[*Ambiguous](err); ok {
		return &Unavailable{Cause: ambiguous.Cause}
	}
	if errors.As(err, new(*NotLeader)) || errors.As(err, new(*Unavailable)) {
		return err
	}
	return nil
}
