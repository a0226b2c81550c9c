package etcd

import (
	"net/netip"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// The topics of the router's warnings.
const (
	topicVirtualIP supervisor.Topic = iota
	topicHook
)

// Reports implements supervisor.Agent. The leader is the primary, the other voters are standbys, and the epoch is
// etcd's term. etcd measures no lag in bytes.
func (s *Storage) Reports() (all []supervisor.Report) {
	for _, srv := range s.allServers() {
		st := srv.currentStatus()
		all = append(all, supervisor.Report{
			Shard:    st.ID,
			Port:     int(srv.currentPlacement().Self.clientAddress().Port()),
			State:    srv.currentState(),
			Epoch:    uint64(st.Term),
			Warnings: st.Warnings,
			Fields:   []supervisor.Field{supervisor.PositionField(st.Held.Position.Offset)},
		})
	}
	return all
}

// currentState returns the state of the last poll, unless it is too old. The next poll may wait for a hung disk.
func (s *server) currentState() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state != supervisor.StateStopped && time.Since(s.answeredAt) > s.cfg.UnresponsiveAfter {
		return supervisor.StateUnresponsive
	}
	return s.state
}

func (s *server) currentStatus() shard.Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := s.status
	st.Warnings = append(s.warnings.All(), st.Warnings...)
	return st
}

// routedServer shows a server to its router. etcd's leadership takes the place of the lease. A former leader may keep
// the address until it notices that it has lost its quorum, and cannot commit meanwhile.
type routedServer struct{ *server }

func (s *server) startRouter() *supervisor.Router {
	return supervisor.StartRouter(supervisor.RouterConfig{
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

func (r routedServer) Epoch() shard.Epoch      { return r.currentStatus().Term }
func (r routedServer) HasLease() bool          { return r.currentState() == supervisor.StatePrimary }
func (r routedServer) Patience() time.Duration { return 0 }

func (r routedServer) ObserveRole(last supervisor.Role) supervisor.Role {
	switch state := r.currentState(); {
	case state == supervisor.StatePrimary:
		return supervisor.RolePrimary
	case state == supervisor.StateStandby:
		return supervisor.RoleStandby
	case state == supervisor.StateObserver:
		return supervisor.RoleObserver
	case state == supervisor.StateConnecting && last != supervisor.RolePrimary: // an election is in progress
		return last
	}
	return supervisor.RoleNone
}

func (r routedServer) Peers() (all []netip.Addr) {
	for _, peer := range r.currentPlacement().Replicas {
		all = append(all, peer.clientAddress().Addr())
	}
	return all
}
