package postgres

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/hook"
	"github.com/cairndb/cairn/agents/postgres/vip"
	"github.com/cairndb/cairn/shard"
)

// hookRole is the role of a copy as the hook on_role_change sees it.
type hookRole string

const (
	roleNone       hookRole = "none"
	rolePrimary    hookRole = "primary"
	roleSwitchover hookRole = "switchover" // a primary that still serves, and is about to hand over
	roleStandby    hookRole = "standby"
	roleObserver   hookRole = "observer"
)

// router leads clients to the primary: it holds a copy's virtual IP addresses, and runs the hook. It only observes the
// copy, from a separate goroutine, so it cannot delay fencing. Of Cairn's calls, only PrepareYield waits for it.
type router struct {
	cfg     routerConfig
	holders []*vip.Holder // used only by run
	hook    *hook.Queue   // nil without on_role_change
	stop    context.CancelFunc
	stopped chan struct{}

	mu            sync.Mutex // also orders the calls of hook; never held while waiting
	role          hookRole
	epoch         shard.Epoch // at the last change of role
	changedAt     time.Time
	endSwitchover context.CancelFunc // kills or skips the hook's run for a switchover
}

// routerConfig configures the router of one copy.
type routerConfig struct {
	copy        routable
	name        string // of the shard, such as pg/0
	addresses   []netip.Addr
	hook        string // on_role_change; may be empty
	hookTimeout time.Duration

	warnings                *warnings
	addressTopic, hookTopic topic
	log                     *slog.Logger
}

// routable is a copy as its router observes it. No method may wait for the server or its disk.
type routable interface {
	// ObserveRole returns the present role, given the previous result.
	ObserveRole(last hookRole) hookRole
	// Epoch returns the latest epoch that the copy has accepted.
	Epoch() shard.Epoch
	// HasLease reports whether the copy may serve as the primary now.
	HasLease() bool
	// Patience returns how long the copy keeps its addresses without the lease.
	Patience() time.Duration
	// Peers returns the addresses of the shard's members.
	Peers() []netip.Addr
}

// routedCopy shows a copy to its router.
type routedCopy struct{ local *instance }

// routingOf returns the configuration for the router of a copy.
func routingOf(in *instance) routerConfig {
	return routerConfig{
		copy:         routedCopy{in},
		name:         in.name(),
		addresses:    in.virtualIPs(),
		hook:         in.cfg.OnRoleChange,
		hookTimeout:  in.cfg.OnRoleChangeTimeout,
		warnings:     in.warnings,
		addressTopic: topicVirtualIP,
		hookTopic:    topicHook,
		log:          in.log,
	}
}

func (r routedCopy) Epoch() shard.Epoch { return r.local.state.Load().Epoch }

// startRouter returns nil if the copy has neither an address nor a hook.
func startRouter(cfg routerConfig) *router {
	if len(cfg.addresses) == 0 && cfg.hook == "" {
		return nil
	}
	ctx, stop := context.WithCancel(context.Background())
	r := &router{cfg: cfg, stop: stop, stopped: make(chan struct{}), endSwitchover: func() {}}
	for _, address := range cfg.addresses {
		r.holders = append(r.holders, vip.NewHolder(vip.Config{
			Address:  address,
			HasLease: cfg.copy.HasLease,
			Patience: cfg.copy.Patience,
			Peers:    cfg.copy.Peers,
			Logger:   cfg.log,
		}))
	}
	if cfg.hook != "" {
		r.hook = hook.Start(hook.Config{
			Command: cfg.hook,
			Timeout: cfg.hookTimeout,
			Report:  r.reportHook,
			Logger:  cfg.log,
		})
	}
	go r.run(ctx)
	return r
}

func (in *instance) virtualIPs() []netip.Addr { return in.cfg.VirtualIPs[in.id] }

// close releases the addresses, and waits for the hook's last run. r may be nil.
func (r *router) close() {
	if r != nil {
		r.stop()
		<-r.stopped
	}
}

// announceSwitchover gives the hook a moment to pause clients before the primary shuts down. It returns early if the
// primary loses its role. The hand-over proceeds whatever the hook does. r may be nil.
func (r *router) announceSwitchover(ctx context.Context) {
	if r == nil || r.hook == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, switchoverHookWait)
	defer cancel()
	r.mu.Lock()
	if r.role != rolePrimary && r.role != roleSwitchover {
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

func (r *router) run(ctx context.Context) {
	defer close(r.stopped)
	for role := roleNone; ctx.Err() == nil; {
		role = r.cfg.copy.ObserveRole(role)
		r.stepAddresses() // first, so that the hook of a new primary finds the addresses in place
		if r.hook != nil {
			r.advance(role)
		}
		_ = wait(ctx, routerInterval)
	}
	for _, h := range r.holders {
		h.Release("the agent exits")
	}
	if r.hook != nil {
		r.advance(roleNone)
		r.hook.Close()
	}
}

func (r routedCopy) ObserveRole(last hookRole) hookRole {
	switch st := r.local.state.Load(); {
	case r.local.leadership.Load().serves():
		return rolePrimary
	case !st.hasData() || st.Released:
		return roleNone
	case r.local.observed.load().streaming && r.local.isObserver():
		return roleObserver
	case r.local.observed.load().streaming:
		return roleStandby
	case last == roleStandby || last == roleObserver: // it reconnects, restarts or is being promoted
		return last
	}
	return roleNone
}

// advance tells the hook about an observed role, if that role is new.
func (r *router) advance(role hookRole) {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed := role != r.role
	if role == rolePrimary {
		awaitsYield := r.role == roleSwitchover && time.Since(r.changedAt) < switchoverAbandonedAfter
		changed = changed && !awaitsYield || r.cfg.copy.Epoch() != r.epoch
	}
	if changed {
		r.endSwitchover() // a late run could pause clients after the next primary has resumed them
		r.setRole(context.Background(), role)
	}
}

// setRole enqueues a run of the hook, and returns a channel that is closed at the end of that run. r.mu is held.
func (r *router) setRole(ctx context.Context, role hookRole) <-chan struct{} {
	previous := r.role
	r.role = role
	r.epoch = r.cfg.copy.Epoch()
	r.changedAt = time.Now()
	return r.hook.Add(ctx, "CAIRN_ROLE="+string(role), "CAIRN_PREVIOUS_ROLE="+string(previous),
		"CAIRN_SHARD="+r.cfg.name, fmt.Sprint("CAIRN_EPOCH=", r.epoch))
}

func (r *router) reportHook(err error) {
	if err != nil {
		r.cfg.warnings.setf(r.cfg.hookTopic, "on_role_change has failed: %v: see the agent's log for its output", err)
	} else {
		r.cfg.warnings.clear(r.cfg.hookTopic)
	}
}

func (r *router) stepAddresses() {
	var problems []string
	for i, h := range r.holders {
		if err := h.Step(); err != nil {
			problems = append(problems, virtualIPProblem(r.cfg.addresses[i], err))
		}
	}
	r.cfg.warnings.set(r.cfg.addressTopic, strings.Join(problems, "; "))
}

func virtualIPProblem(address netip.Addr, err error) string {
	return fmt.Sprintf("the virtual IP address %s is unusable: %v", address, err)
}

func (r routedCopy) HasLease() bool {
	p := r.local.leadership.Load()
	return p != nil && p.established.Load() && p.hasLease()
}

// Patience keeps the addresses for as long as the module lets sessions wait for the lease. It also covers a shutdown,
// so that clients receive the server's last answers.
func (r routedCopy) Patience() time.Duration {
	failed := r.local.observed.load().Failure != "" // the state stays Primary for as long as the disk hangs
	if c := r.local.latestCopy.Load(); c != nil && r.local.state.Load().Primary && !failed {
		return max(c.FailoverAfter(), minLeaseWait)
	}
	return 0
}

// Peers returns the addresses of the shard's members. If one is missing, the holder only waits a little longer.
func (r routedCopy) Peers() (all []netip.Addr) {
	ctx, cancel := context.WithTimeout(context.Background(), peerLookupTimeout)
	defer cancel()
	if c := r.local.latestCopy.Load(); c != nil {
		for _, m := range c.Members {
			host, _, _ := net.SplitHostPort(m.Endpoint)
			addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
			all = append(all, addresses...)
		}
	}
	return all
}

// checkVirtualIPs returns why clients could not reach this copy at its virtual addresses after a takeover. On a
// primary, that is a warning instead of an obstacle, because a hand-over is the remedy.
func (i *inspector) checkVirtualIPs(ctx context.Context, conn *pgx.Conn) (problem string, _ error) {
	for _, address := range i.local.virtualIPs() {
		var listen string
		if err := conn.QueryRow(ctx, "show listen_addresses").Scan(&listen); err != nil {
			return "", err
		}
		if err := vip.Check(address); err != nil {
			problem = virtualIPProblem(address, err)
		} else if !listensOnAll(listen, address) {
			problem = virtualIPProblem(address, fmt.Errorf("listen_addresses is %q: set it to '*'", listen))
		}
	}
	if i.local.state.Load().Primary {
		i.local.warnings.set(topicVirtualIPSetup, problem)
		return "", nil
	}
	i.local.warnings.clear(topicVirtualIPSetup)
	return problem, nil
}

// listensOnAll reports whether listen_addresses has a wildcard for an address. Naming the address is not enough,
// because a standby lacks the address when it starts.
func listensOnAll(listen string, address netip.Addr) bool {
	return slices.ContainsFunc(strings.Split(listen, ","), func(entry string) bool {
		entry = strings.TrimSpace(entry)
		return entry == "*" || entry == "0.0.0.0" && address.Is4() || entry == "::" && address.Is6()
	})
}

func (c *Config) validateRouting() (err error) {
	if c.OnRoleChangeTimeout <= 0 {
		err = fmt.Errorf("on_role_change_timeout: %s is not positive", c.OnRoleChangeTimeout)
	}
	host, _, _ := net.SplitHostPort(c.Listen)
	used := map[string]bool{host: true}
	for _, addresses := range c.VirtualIPs {
		for _, a := range addresses {
			if !a.IsGlobalUnicast() || a.Is4In6() || a.Zone() != "" {
				err = errors.Join(err, fmt.Errorf("virtual_ips: %s is not a unicast address such as 10.0.0.100", a))
			} else if used[a.String()] {
				err = errors.Join(err, fmt.Errorf("virtual_ips: %s is listed twice, or is also the host of listen", a))
			}
			used[a.String()] = true
		}
	}
	return err
}
