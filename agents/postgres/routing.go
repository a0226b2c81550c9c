package postgres

import (
	"net/netip"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/routing"
)

// routedCopy shows a copy to its router.
type routedCopy struct{ local *local.Instance }

// routingOf returns the configuration for the router of a copy.
func routingOf(in *local.Instance) routing.Config {
	return routing.Config{
		Copy:         routedCopy{in},
		Name:         in.Name(),
		Addresses:    in.VirtualIPs(),
		Hook:         in.Config().OnRoleChange,
		HookTimeout:  in.Config().OnRoleChangeTimeout,
		Warnings:     in.Warnings(),
		AddressTopic: local.TopicVirtualIP,
		HookTopic:    local.TopicHook,
		Log:          in.Log(),
	}
}

func (r routedCopy) Epoch() shard.Epoch { return r.local.State().Epoch }

func (r routedCopy) ObserveRole(last routing.Role) routing.Role {
	switch st := r.local.State(); {
	case r.local.Leadership().Serves():
		return routing.RolePrimary
	case !st.HasData() || st.Released:
		return routing.RoleNone
	case r.local.Observed().Streaming && r.local.IsObserver():
		return routing.RoleObserver
	case r.local.Observed().Streaming:
		return routing.RoleStandby
	case last == routing.RoleStandby || last == routing.RoleObserver:
		// It reconnects, restarts or is being promoted.
		return last
	}
	return routing.RoleNone
}

func (r routedCopy) HasLease() bool {
	p := r.local.Leadership()
	return p != nil && p.Established.Load() && p.HasLease()
}

// Patience keeps the addresses for as long as the module lets sessions wait for the lease. It also covers a shutdown,
// so that clients receive the server's last answers.
func (r routedCopy) Patience() time.Duration {
	// The state stays Primary for as long as the disk hangs.
	failed := r.local.Observed().Failure != "" || r.local.Leadership() == nil && r.local.Disks().Check() != nil
	if c := r.local.LatestCopy(); c != nil && r.local.State().IsPrimary() && !failed {
		return max(c.FailoverAfter(), minLeaseWait)
	}
	return 0
}

func (r routedCopy) Peers() []netip.Addr {
	if c := r.local.LatestCopy(); c != nil {
		return routing.PeerAddresses(c.Members)
	}
	return nil
}
