package supervisor

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/routing"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Route is what a copy knows about the servers of its shard. An agent can use it to lead clients to the primary. All
// addresses have the form HOST:PORT.
type Route struct {
	Shard shard.ID
	Epoch shard.Epoch
	// Primary is the local server if it holds the lease, or a leader that has just answered this copy. Otherwise it is
	// empty, so a machine that is cut off names no primary.
	Primary string
	// Voters has the servers that can become the primary, including the present one, whether they run or not.
	Voters []string
}

func (m *managedCopy) status() shard.Status {
	v := m.view.Load()
	held, _ := v.ledger.held() // a lost copy holds nothing
	held.Whole = held.Whole && !v.ledger.New && !v.seen.Cloning
	if m.opts.Guarantees.Volatile && !v.running() && !v.ledger.Orderly {
		held.Async.RolledBack = true
	}
	st := shard.Status{
		ID:         m.id,
		Held:       held,
		Accepted:   v.ledger.Epoch,
		Lineage:    v.ledger.Lineage,
		Bytes:      v.seen.Bytes,
		Followers:  v.followers,
		Conditions: m.conditions(v),
		Guarantees: m.opts.Guarantees,
		Divergence: shard.Divergence{SetAside: v.ledger.SetAside, Reconciled: m.data.Reconciled()},
		Usage:      shard.Usage{Requests: v.seen.Requests, Needs: m.needs(v)},
		Upstream:   v.seen.Upstream,
		Owns:       v.seen.Owns,
	}
	if v.assignment.Mode.Upstream != "" && (v.seenAt.IsZero() || !v.running()) { // it has not been asked yet
		st.Upstream.Running = true
	}
	if m.opts.Repository != "" {
		st.Archive = &shard.Archive{Repository: m.opts.Repository}
	}
	if v.leads() {
		st.Connection = m.opts.Connection(v.assignment)
	}
	return st
}

func (m *managedCopy) report() health.Report {
	v := m.view.Load()
	r := health.Report{
		Shard:    m.id,
		Port:     m.server.Port,
		State:    m.state(v),
		Epoch:    uint64(v.ledger.Epoch),
		Paused:   v.ledger.Paused,
		Warnings: m.conditions(v).Warnings(),
		Fields:   []health.Field{health.PositionField(v.ledger.Reached.Offset)},
	}
	if v.running() && !m.isUnresponsive(v) {
		r.Fields = append(r.Fields, v.seen.Fields...)
	}
	if v.role == following {
		r.LagBytes = int64(v.leaderAt.Offset - min(v.leaderAt.Offset, v.ledger.Reached.Offset))
	}
	return r
}

func (m *managedCopy) route() Route {
	v := m.view.Load()
	r := Route{Shard: m.id, Epoch: v.ledger.Epoch}
	for _, member := range v.assignment.Members {
		if address := addressOf(member, m.id); member.Voter && address != "" {
			r.Voters = append(r.Voters, address)
		}
	}
	if v.serves() || v.reachesLeader() {
		r.Primary = cmp.Or(v.assignment.Mode.Upstream, addressOf(v.assignment.Leader, m.id))
	}
	return r
}

func (m *managedCopy) state(v view) string {
	switch {
	case !v.running():
		return health.StateStopped
	case v.seen.Cloning: // the server may be silent while it loads the data
		return health.StateCloning
	case m.isUnresponsive(v):
		return health.StateUnresponsive
	case v.serves():
		return health.StatePrimary
	case v.leads():
		return health.StatePromoting
	case v.role != following || v.failure != "":
		return health.StateFenced
	case !v.seen.Streaming || !v.reachesLeader():
		return health.StateConnecting
	case v.isObserver():
		return health.StateObserver
	}
	return health.StateStandby
}

func (m *managedCopy) isUnresponsive(v view) bool {
	return v.running() && !v.silentSince.IsZero() && time.Since(v.silentSince) > m.cfg.UnresponsiveAfter
}

func (v view) reachesLeader() bool {
	return v.role == following && time.Since(v.leaderSeenAt) < leaderSeenWithin
}

func (v view) isObserver() bool {
	return slices.ContainsFunc(v.assignment.Members, func(member shard.Member) bool {
		return member.Replica == v.assignment.Replica && member.Observer
	})
}

// routedCopy shows a copy to its router.
type routedCopy struct{ copy *managedCopy }

func (r routedCopy) Epoch() shard.Epoch { return r.copy.view.Load().ledger.Epoch }

func (r routedCopy) HasLease() bool { return r.copy.view.Load().serves() }

func (r routedCopy) ObserveRole(last routing.Role) routing.Role {
	v := r.copy.view.Load()
	switch state := r.copy.state(v); {
	case v.serves(): // even if the server is silent, because its clients may rather wait than reconnect
		return routing.RolePrimary
	case state == health.StateStandby:
		return routing.RoleStandby
	case state == health.StateObserver:
		return routing.RoleObserver
	case v.ledger.Exists && (last == routing.RoleStandby || last == routing.RoleObserver):
		return last // it reconnects, restarts or is being promoted
	}
	return routing.RoleNone
}

// Patience keeps the addresses for as long as a module lets clients wait for the lease.
func (r routedCopy) Patience() time.Duration {
	if v := r.copy.view.Load(); v.leads() {
		return max(v.assignment.FailoverAfter(), tasks.Tick)
	}
	return 0
}

func (r routedCopy) Peers() []netip.Addr {
	return routing.PeerAddresses(r.copy.view.Load().assignment.Members)
}
