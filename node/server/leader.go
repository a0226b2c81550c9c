package server

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// Clients can require a leader (clientv3.WithRequireLeader). A call then fails if this node knows no leader. Long
// calls, such as watches, end after MaxLeaderlessChecks election time-outs without one, so that the client tries
// another node.

// requiresLeader reports whether the client requires a leader.
func requiresLeader(ctx context.Context) bool {
	v := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return len(v) > 0 && v[0] == rpctypes.MetadataHasLeader
}

// checkLeader refuses a call that requires a leader if this node knows none for its range.
func (s *Server) checkLeader(ctx context.Context, req any) error {
	if !requiresLeader(ctx) {
		return nil
	}
	ks := cmp.Or(s.services.keyspace(ctx), base.KeyspaceDefault) // a login is admitted without a keyspace
	return awaitLeaderBriefly(ctx, func() bool { return s.rangeHasLeader(ks, leaderKey(req), nil /* known */) })
}

// awaitLeaderBriefly returns etcd's error "no leader" unless hasLeader becomes true within transferGrace, which is long
// enough for a planned leadership transfer.
func awaitLeaderBriefly(ctx context.Context, hasLeader func() bool) error {
	const polls = 35
	for i := 0; !hasLeader(); i++ {
		if i == polls || ctx.Err() != nil {
			return rpctypes.ErrGRPCNoLeader
		}
		<-time.After(transferGrace / polls)
	}
	return nil
}

// awaitLeader refuses a new watch stream if a keyspace with one range has no leader for an election timeout. It waits
// because etcd's client never retries that refusal, and reopens its watches just when a stopping node hands over the
// range.
func (s *Server) awaitLeader(ctx context.Context, ks base.KeyspaceID) error {
	for ticks := 0; !s.services.hasLeader(ks, nil); ticks++ {
		if ticks == raftgroup.ElectionTicks {
			return rpctypes.ErrGRPCNoLeader
		}
		select {
		case <-time.After(raftgroup.TickInterval):
		case <-ctx.Done():
			return ctx.Err()
		case <-s.ending:
			return base.ErrStopped
		}
	}
	return nil
}

// leaderKey returns the key whose range must have a leader for a request, or nil if the request has no key.
func leaderKey(req any) []byte {
	switch r := req.(type) {
	case *lockpb.LockRequest:
		return r.Name
	case *electionpb.CampaignRequest:
		return r.Name
	}
	key, _ := firstKey(req)
	return key
}

// cancelWithoutLeader returns a context that is cancelled when a call that requires a leader has had no leader for too
// long. req is nil for a stream. release must be called.
func (s *Server) cancelWithoutLeader(ctx context.Context, req any) (guarded context.Context, release func()) {
	if !requiresLeader(ctx) {
		return ctx, func() {}
	}
	ks := s.services.keyspace(ctx)
	key := leaderKey(req)
	guarded, cancel := context.WithCancelCause(ctx)
	remove := s.guards.add(s, &leaderGuard{
		end:       cancel,
		hasLeader: func(known map[base.KeyspaceID]bool) bool { return s.rangeHasLeader(ks, key, known) },
	})
	return guarded, func() { remove(); cancel(nil) }
}

// rangeHasLeader reports whether the range that holds key has a leader. known caches the results of firstRangeHasLeader
// during one round of checks, and may be nil.
//
// etcd's client requires a leader for every stream of keep-alives. In a keyspace with several ranges that call has no
// key, and must not fail just because one range has no leader. It fails only if the first ranges of the keyspace,
// `default`, `sys` and `root` all lack a leader: then this node is probably partitioned.
func (s *Server) rangeHasLeader(ks base.KeyspaceID, key []byte, known map[base.KeyspaceID]bool) bool {
	if !s.services.isSharded(ks) {
		return s.firstRangeHasLeader(ks, known)
	}
	if len(key) > 0 {
		return s.services.hasLeader(ks, key)
	}
	keyspaces := []base.KeyspaceID{ks, base.KeyspaceDefault, base.KeyspaceSys, base.KeyspaceRoot}
	return slices.ContainsFunc(keyspaces, func(ks base.KeyspaceID) bool { return s.firstRangeHasLeader(ks, known) })
}

// firstRangeHasLeader reports whether the first range of a keyspace has a leader.
func (s *Server) firstRangeHasLeader(ks base.KeyspaceID, known map[base.KeyspaceID]bool) bool {
	led, ok := known[ks]
	if !ok {
		led = s.services.hasLeader(ks, nil)
		if known != nil {
			known[ks] = led
		}
	}
	return led
}

// leaderGuard ends a long-lived call that requires a leader, after MaxLeaderlessChecks checks in a row without one.
type leaderGuard struct {
	hasLeader func(known map[base.KeyspaceID]bool) bool
	end       func(error)
	missed    int // consecutive checks without a leader; only leaderGuards.run uses it
}

// leaderGuards checks all guards in one goroutine, which runs while there are any.
type leaderGuards struct {
	mu      sync.Mutex
	all     map[*leaderGuard]struct{}
	running bool
}

// add checks g until remove is called.
func (x *leaderGuards) add(s *Server, g *leaderGuard) (remove func()) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.all == nil {
		x.all = make(map[*leaderGuard]struct{})
	}
	x.all[g] = struct{}{}
	if !x.running {
		x.running = true
		s.streams.Go(func() { x.run(s.ending) })
	}
	return func() {
		x.mu.Lock()
		defer x.mu.Unlock()
		delete(x.all, g)
	}
}

func (x *leaderGuards) run(stop <-chan struct{}) {
	tick := time.NewTicker(raftgroup.ElectionTicks * raftgroup.TickInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-stop:
			return
		}
		all := x.list()
		if len(all) == 0 {
			return
		}
		known := make(map[base.KeyspaceID]bool)
		for _, g := range all {
			if g.hasLeader(known) {
				g.missed = 0
			} else {
				g.missed++
				if g.missed >= MaxLeaderlessChecks {
					g.end(rpctypes.ErrGRPCNoLeader)
				}
			}
		}
	}
}

// list returns all guards. If there are none, run must return.
func (x *leaderGuards) list() []*leaderGuard {
	x.mu.Lock()
	defer x.mu.Unlock()
	all := make([]*leaderGuard, 0, len(x.all))
	for g := range x.all {
		all = append(all, g)
	}
	x.running = len(all) > 0
	return all
}
