package etcd

import (
	"net/netip"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/routing"
)

// The topics of the router's warnings.
const (
	topicVirtualIP health.Topic = "virtual-ip"
	topicHook      health.Topic = "hook"
)

// Reports implements supervisor.Agent. The leader is the primary, the other voters are standbys, and the epoch is
// etcd's term. etcd measures no lag in bytes.
func (s *Storage) Reports() (all []health.Report) {
	for _, srv := range s.allServers() {
		st := srv.currentStatus()
		all = append(all, health.Report{
			Shard:    st.Shard,
			Port:     int(srv.address.Port()),
			State:    srv.currentState(),
			Epoch:    st.Term,
			Warnings: st.Conditions.Warnings(),
			Fields:   []health.Field{health.PositionField(st.LastIndex)},
		})
	}
	return all
}

// currentState returns the state of the last poll, unless it is too old. The next poll may wait for a hung disk.
func (s *server) currentState() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state != health.StateStopped && time.Since(s.answeredAt) > s.cfg.UnresponsiveAfter {
		return health.StateUnresponsive
	}
	return s.state
}

func (s *server) currentStatus() shard.RaftStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := s.status
	st.Conditions = append(s.conditions(), s.warnings.Conditions()...)
	return st
}

// routedServer shows a server to its router. etcd's leadership takes the place of the lease. A former leader may keep
// the address until it notices that it has lost its quorum, and cannot commit meanwhile.
type routedServer struct{ *server }

func (s *server) startRouter() *routing.Router {
	return routing.Start(routing.Config{
		Copy:         routedServer{s},
		Name:         s.name,
		Addresses:    s.virtualIPs,
		Hook:         s.cfg.OnRoleChange,
		HookTimeout:  s.cfg.OnRoleChangeTimeout,
		Warnings:     s.warnings,
		AddressTopic: topicVirtualIP,
		HookTopic:    topicHook,
		Log:          s.log,
	})
}

func (r routedServer) Epoch() shard.Epoch      { return shard.Epoch(r.currentStatus().Term) }
func (r routedServer) HasLease() bool          { return r.currentState() == health.StatePrimary }
func (r routedServer) Patience() time.Duration { return 0 }

func (r routedServer) ObserveRole(last routing.Role) routing.Role {
	switch state := r.currentState(); {
	case state == health.StatePrimary:
		return routing.RolePrimary
	case state == health.StateStandby:
		return routing.RoleStandby
	case state == health.StateConnecting && last != routing.RolePrimary: // an election is in progress
		return last
	}
	return routing.RoleNone
}

func (r routedServer) Peers() (all []netip.Addr) {
	for _, peer := range r.currentMembership().addresses() {
		all = append(all, peer.Addr())
	}
	return all
}
