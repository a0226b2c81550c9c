package etcdapi

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/raftgroup"
)

// Clients can require a leader (clientv3.WithRequireLeader). A call then fails if this node knows no leader. Long
// calls, such as watches, end after MaxLeaderlessChecks election time-outs without one, so that the client tries
// another node.

// RequiresLeader reports whether the client requires a leader.
func RequiresLeader(ctx context.Context) bool {
	v := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return len(v) > 0 && v[0] == rpctypes.MetadataHasLeader
}

// CheckLeader refuses a call that requires a leader if this node knows none for its range.
func (a *API) CheckLeader(ctx context.Context, req any) error {
	if !RequiresLeader(ctx) {
		return nil
	}
	ks := cmp.Or(Keyspace(ctx), base.KeyspaceDefault) // a login is admitted without a keyspace
	return AwaitLeaderBriefly(ctx, func() bool { return a.rangeHasLeader(ks, leaderKey(req), nil /* known */) })
}

// AwaitLeaderBriefly returns etcd's error "no leader" unless hasLeader becomes true within transferGrace, which is long
// enough for a planned leadership transfer.
func AwaitLeaderBriefly(ctx context.Context, hasLeader func() bool) error {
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
func (a *API) awaitLeader(ctx context.Context, ks base.KeyspaceID) error {
	for ticks := 0; !a.HasLeader(ks, nil); ticks++ {
		if ticks == raftgroup.ElectionTicks {
			return rpctypes.ErrGRPCNoLeader
		}
		select {
		case <-time.After(raftgroup.TickInterval):
		case <-ctx.Done():
			return ctx.Err()
		case <-a.node.Streams.Ending():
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

// CancelWithoutLeader returns a context that is cancelled when a call that requires a leader has had no leader for too
// long. req is nil for a stream. release must be called.
func (a *API) CancelWithoutLeader(ctx context.Context, req any) (guarded context.Context, release func()) {
	if !RequiresLeader(ctx) {
		return ctx, func() {}
	}
	ks := Keyspace(ctx)
	key := leaderKey(req)
	guarded, cancel := context.WithCancelCause(ctx)
	remove := a.guards.add(&leaderGuard{
		end:       cancel,
		hasLeader: func(known map[base.KeyspaceID]bool) bool { return a.rangeHasLeader(ks, key, known) },
	})
	return guarded, func() { remove(); cancel(nil) }
}

// rangeHasLeader reports whether the range that holds key has a leader. known caches the results of firstRangeHasLeader
// during one round of checks, and may be nil.
//
// etcd's client requires a leader for every stream of keep-alives. In a keyspace with several ranges that call has no
// key, and must not fail just because one range has no leader. It fails only if the first ranges of the keyspace,
// `default`, `sys` and `root` all lack a leader: then this node is probably partitioned.
func (a *API) rangeHasLeader(ks base.KeyspaceID, key []byte, known map[base.KeyspaceID]bool) bool {
	if !a.isSharded(ks) {
		return a.firstRangeHasLeader(ks, known)
	}
	if len(key) > 0 {
		return a.HasLeader(ks, key)
	}
	keyspaces := []base.KeyspaceID{ks, base.KeyspaceDefault, base.KeyspaceSys, base.KeyspaceRoot}
	return slices.ContainsFunc(keyspaces, func(ks base.KeyspaceID) bool { return a.firstRangeHasLeader(ks, known) })
}

// firstRangeHasLeader reports whether the first range of a keyspace has a leader.
func (a *API) firstRangeHasLeader(ks base.KeyspaceID, known map[base.KeyspaceID]bool) bool {
	led, ok := known[ks]
	if !ok {
		led = a.HasLeader(ks, nil)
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
	streams *service.Streams

	mu      sync.Mutex
	all     map[*leaderGuard]struct{}
	running bool
}

// add checks g until remove is called.
func (x *leaderGuards) add(g *leaderGuard) (remove func()) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.all == nil {
		x.all = make(map[*leaderGuard]struct{})
	}
	x.all[g] = struct{}{}
	if !x.running {
		x.running = true
		x.streams.Go(func() { x.run(x.streams.Ending()) })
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
	assert.Debug(x.running, "the leader guards are checked by a goroutine that should have ended")
	all := make([]*leaderGuard, 0, len(x.all))
	for g := range x.all {
		all = append(all, g)
	}
	x.running = len(all) > 0
	return all
}

// HasLeader reports whether the range that holds key has a leader, as far as this node knows. A nil key selects the
// keyspace's first range. For a range without a local replica it reports whether this node is connected to the cluster,
// which is all that it knows. Answered heartbeats prove that, but they end when `sys` loses its quorum.
func (a *API) HasLeader(ks base.KeyspaceID, key []byte) bool {
	n := a.node.Parts()
	if n == nil {
		return false
	}
	if w := n.Router.Where(ks, key); w.Local {
		return w.Leader != 0
	}
	_, reporter, age := n.Members.Health()
	return reporter == 0 || age <= inspect.MaxHealthAge || n.Router.ReachesQuorum(ks, key)
}
