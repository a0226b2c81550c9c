package routing

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Role is the role of a copy as the hook on_role_change sees it.
type Role string

// The values of CAIRN_ROLE.
const (
	RoleNone       Role = "none"
	RolePrimary    Role = "primary"
	roleSwitchover Role = "switchover" // a primary that still serves, and is about to hand over
	RoleStandby    Role = "standby"
	RoleObserver   Role = "observer"
)

// Router leads clients to the primary: it holds a copy's virtual IP addresses, and runs the hook. It only observes the
// copy, from a separate goroutine, so it cannot delay fencing. Of Cairn's calls, only PrepareYield waits for it.
type Router struct {
	cfg     Config
	holders []*addressHolder // used only by run
	hook    *hookQueue       // nil without on_role_change
	stop    context.CancelFunc
	stopped chan struct{}

	mu            sync.Mutex // also orders the calls of hook; never held while waiting
	role          Role
	epoch         shard.Epoch // at the last change of role
	changedAt     time.Time
	endSwitchover context.CancelFunc // kills or skips the hook's run for a switchover
}

// Config configures the router of one copy.
type Config struct {
	Copy        Copy
	Name        string // of the shard, such as pg/0
	Addresses   []netip.Addr
	Hook        string // on_role_change; may be empty
	HookTimeout time.Duration

	Warnings                *health.Warnings
	AddressTopic, HookTopic health.Topic
	Log                     *slog.Logger
}

// Copy is a copy as its router observes it. No method may wait for the server or its disk.
type Copy interface {
	// ObserveRole returns the present role, given the previous result.
	ObserveRole(last Role) Role
	// Epoch returns the latest epoch that the copy has accepted.
	Epoch() shard.Epoch
	// HasLease reports whether the copy may serve as the primary now.
	HasLease() bool
	// Patience returns how long the copy keeps its addresses without the lease.
	Patience() time.Duration
	// Peers returns the addresses of the shard's members.
	Peers() []netip.Addr
}

// Start returns nil if the copy has neither an address nor a hook.
func Start(cfg Config) *Router {
	if len(cfg.Addresses) == 0 && cfg.Hook == "" {
		return nil
	}
	ctx, stop := context.WithCancel(context.Background())
	r := &Router{cfg: cfg, stop: stop, stopped: make(chan struct{}), endSwitchover: func() {}}
	for _, address := range cfg.Addresses {
		r.holders = append(r.holders, newAddressHolder(holderConfig{
			Address:  address,
			HasLease: cfg.Copy.HasLease,
			Patience: cfg.Copy.Patience,
			Peers:    cfg.Copy.Peers,
			Logger:   cfg.Log,
		}))
	}
	if cfg.Hook != "" {
		r.hook = startHook(hookConfig{
			Command: cfg.Hook,
			Timeout: cfg.HookTimeout,
			Report:  r.reportHook,
			Logger:  cfg.Log,
		})
	}
	go r.run(ctx)
	return r
}

// Close releases the addresses, and waits for the hook's last run. r may be nil.
func (r *Router) Close() {
	if r != nil {
		r.stop()
		<-r.stopped
	}
}

// AnnounceSwitchover gives the hook a moment to pause clients before the primary shuts down. It returns early if the
// primary loses its role. The hand-over proceeds whatever the hook does. r may be nil.
func (r *Router) AnnounceSwitchover(ctx context.Context) {
	if r == nil || r.hook == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, switchoverHookWait)
	defer cancel()
	r.mu.Lock()
	if r.role != RolePrimary && r.role != roleSwitchover {
		r.mu.Unlock()
		return
	}
	r.endSwitchover()
	var switchover context.Context
	switchover, r.endSwitchover = context.WithCancel(context.Background())
	ended := r.setRole(switchover, roleSwitchover)
	r.mu.Unlock()
	select {
	case <-ended:
	case <-switchover.Done():
	case <-ctx.Done():
	}
}

func (r *Router) run(ctx context.Context) {
	defer close(r.stopped)
	for role := RoleNone; ctx.Err() == nil; {
		role = r.cfg.Copy.ObserveRole(role)
		r.stepAddresses() // first, so that the hook of a new primary finds the addresses in place
		if r.hook != nil {
			r.advance(role)
		}
		_ = tasks.Wait(ctx, routerInterval)
	}
	for _, h := range r.holders {
		h.Release("the agent exits")
	}
	if r.hook != nil {
		r.advance(RoleNone)
		r.hook.Close()
	}
}

// advance tells the hook about an observed role, if that role is new.
func (r *Router) advance(role Role) {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed := role != r.role
	if role == RolePrimary {
		awaitsYield := r.role == roleSwitchover && time.Since(r.changedAt) < switchoverAbandonedAfter
		changed = changed && !awaitsYield || r.cfg.Copy.Epoch() != r.epoch
	}
	if changed {
		r.endSwitchover() // a late run could pause clients after the next primary has resumed them
		r.setRole(context.Background(), role)
	}
}

// setRole enqueues a run of the hook, and returns a channel that is closed at the end of that run. r.mu is held.
func (r *Router) setRole(ctx context.Context, role Role) <-chan struct{} {
	previous := r.role
	r.role = role
	r.epoch = r.cfg.Copy.Epoch()
	r.changedAt = time.Now()
	return r.hook.Add(ctx, "CAIRN_ROLE="+string(role), "CAIRN_PREVIOUS_ROLE="+string(previous),
		"CAIRN_SHARD="+r.cfg.Name, fmt.Sprint("CAIRN_EPOCH=", r.epoch))
}

func (r *Router) reportHook(err error) {
	if err != nil {
		r.cfg.Warnings.Setf(r.cfg.HookTopic, "on_role_change has failed: %v: see the agent's log for its output, "+
			"correct the hook, and restart the agent to run it again", err)
	} else {
		r.cfg.Warnings.Clear(r.cfg.HookTopic)
	}
}

func (r *Router) stepAddresses() {
	var problems []string
	for i, h := range r.holders {
		if err := h.Step(); err != nil {
			problems = append(problems, VirtualIPProblem(r.cfg.Addresses[i], err))
		}
	}
	r.cfg.Warnings.Set(r.cfg.AddressTopic, strings.Join(problems, "; "))
}

// VirtualIPProblem returns the warning about an address that the machine cannot hold.
func VirtualIPProblem(address netip.Addr, err error) string {
	return fmt.Sprintf("the virtual IP address %s is unusable: %v", address, err)
}

// PeerAddresses resolves the hosts of a shard's members, for Copy.Peers. It omits those that it cannot resolve
// quickly, and the holder of an address then only waits a little longer.
func PeerAddresses(members []shard.Member) (all []netip.Addr) {
	ctx, cancel := context.WithTimeout(context.Background(), peerLookupTimeout)
	defer cancel()
	for _, member := range members {
		host, _, _ := net.SplitHostPort(member.Endpoint)
		addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		all = append(all, addresses...)
	}
	return all
}
