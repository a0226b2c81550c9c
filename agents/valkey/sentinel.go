package valkey

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/netutil"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// sentinel answers the commands with which clients ask Sentinel for a primary and its replicas. It decides nothing, and
// carries no data. An answer may be outdated by the time that a client uses it, which is safe, because a former primary
// disconnects clients. session.go has the connections.
type sentinel struct {
	machine *machine
	routes  func() []supervisor.Route
	stop    context.CancelFunc
	tasks   sync.WaitGroup

	mu       sync.Mutex
	sessions map[*session]bool
	checks   map[shard.ID]*primaryCheck

	probing sync.Mutex
	probes  map[shard.ID]probe
}

// probe has the state of a shard's replicas, by address. A replica that has not answered has no fields.
type probe struct {
	replicas map[string]info
	primary  string
	at       time.Time
}

// isUp reports whether a replica streams from the primary. Otherwise it refuses reads.
func (p probe) isUp(address string) bool {
	return p.replicas[address].isStreaming() && p.replicas[address].primary() == p.primary
}

var errNoSuchName = errors.New("ERR No such master with that name")

func startSentinel(listener net.Listener, m *machine, routes func() []supervisor.Route) *sentinel {
	ctx, stop := context.WithCancel(context.Background())
	s := &sentinel{
		machine:  m,
		routes:   routes,
		stop:     stop,
		sessions: map[*session]bool{},
		checks:   map[shard.ID]*primaryCheck{},
		probes:   map[shard.ID]probe{},
	}
	listener = netutil.LimitListener(listener, maxSessions)
	context.AfterFunc(ctx, func() { _ = listener.Close() })
	s.tasks.Go(func() { s.announceSwitches(ctx) })
	s.tasks.Go(func() { s.watchServers(ctx) })
	s.tasks.Go(func() {
		for ctx.Err() == nil {
			if conn, err := listener.Accept(); err == nil {
				s.tasks.Go(func() { s.serve(ctx, conn) })
			} else { // the process has run out of files
				_ = tasks.Wait(ctx, tasks.Tick)
			}
		}
	})
	return s
}

func (s *sentinel) close() {
	s.stop()
	s.tasks.Wait()
	for _, check := range s.checks {
		check.close()
	}
}

// answer returns the reply to the command SENTINEL.
func (s *sentinel) answer(ctx context.Context, args []string) any {
	if len(args) == 0 {
		return errors.New("ERR wrong number of arguments for 'sentinel' command")
	}
	subcommand := strings.NewReplacer("primaries", "masters", "primary", "master", "slaves", "replicas").
		Replace(strings.ToLower(args[0]))
	if subcommand == "masters" {
		all := []any{}
		for _, r := range s.awaitPrimaries(ctx, s.routes) {
			for _, name := range s.machine.cfg.sentinelNames(r.Shard) {
				if r.Primary != "" {
					all = append(all, describePrimary(name, r))
				}
			}
		}
		return all
	}
	if !slices.Contains([]string{"get-master-addr-by-name", "master", "replicas", "sentinels"}, subcommand) {
		return errors.New("ERR unknown subcommand: Cairn answers only the discovery commands; " +
			"for a switchover, run cairn shard transfer")
	}
	if len(args) != 2 {
		return fmt.Errorf("ERR wrong number of arguments for 'sentinel|%s' command", subcommand)
	}
	name := args[1]
	found := s.awaitPrimaries(ctx, func() []supervisor.Route {
		return slices.DeleteFunc(s.routes(), func(r supervisor.Route) bool {
			return !slices.Contains(s.machine.cfg.sentinelNames(r.Shard), name)
		})
	})
	switch known := len(found) > 0 && found[0].Primary != ""; {
	case !known && subcommand == "get-master-addr-by-name":
		return nil
	case len(found) > 0 && subcommand == "sentinels":
		return s.describeSentinels(found[0])
	case !known:
		return errNoSuchName
	case subcommand == "master":
		return describePrimary(name, found[0])
	case subcommand == "replicas":
		return s.describeReplicas(ctx, found[0])
	}
	host, port, _ := net.SplitHostPort(found[0].Primary)
	return []any{host, port}
}

// awaitPrimaries returns the routes as soon as each has a primary, or after primaryWait. So a client that asks in the
// middle of a switchover gets the new primary instead of an error.
func (s *sentinel) awaitPrimaries(ctx context.Context, routes func() []supervisor.Route) (all []supervisor.Route) {
	ctx, cancel := context.WithTimeout(ctx, primaryWait)
	defer cancel()
	_ = tasks.Poll(ctx, func() (bool, error) {
		all = routes()
		s.clearFormerPrimaries(all)
		return !slices.ContainsFunc(all, func(r supervisor.Route) bool { return r.Primary == "" }), nil
	})
	return all
}

// clearFormerPrimaries removes the primaries that have stepped down from the routes. It does not ask a foreign primary.
func (s *sentinel) clearFormerPrimaries(routes []supervisor.Route) {
	var wg sync.WaitGroup
	for n, r := range routes {
		if slices.Contains(r.Voters, r.Primary) {
			wg.Go(func() {
				if s.checkOf(r.Shard).hasSteppedDown(r.Primary) {
					routes[n].Primary = ""
				}
			})
		}
	}
	wg.Wait()
}

func (s *sentinel) checkOf(id shard.ID) *primaryCheck {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.checks[id] == nil {
		s.checks[id] = newPrimaryCheck(s.machine)
	}
	return s.checks[id]
}

func describePrimary(name string, r supervisor.Route) mapping {
	others := fmt.Sprint(max(0, len(r.Voters)-1))
	return append(describeServer(name, r.Primary, "master"),
		"role-reported", "master",
		"config-epoch", fmt.Sprint(r.Epoch),
		"num-slaves", others,
		"num-other-sentinels", others,
		"quorum", fmt.Sprint(len(r.Voters)/2+1))
}

func (s *sentinel) describeSentinels(r supervisor.Route) []any {
	all := []any{}
	own := s.machine.cfg.sentinelBeside(s.machine.cfg.Listen)
	for _, voter := range r.Voters {
		if address := s.machine.cfg.sentinelBeside(voter); address != own {
			all = append(all, describeServer(address, address, "sentinel"))
		}
	}
	return all
}

func (s *sentinel) describeReplicas(ctx context.Context, r supervisor.Route) []any {
	all := []any{}
	p := s.probeReplicas(ctx, r)
	host, port, _ := net.SplitHostPort(r.Primary)
	for _, address := range r.Voters {
		if address == r.Primary {
			continue
		}
		flags, link := "s_down,slave,disconnected", "err"
		if p.isUp(address) {
			flags, link = "slave", "ok"
		}
		all = append(all, append(describeServer(address, address, flags),
			"role-reported", "slave",
			"master-link-status", link,
			"master-host", host,
			"master-port", port,
			"slave-priority", "100",
			"slave-repl-offset", fmt.Sprint(p.replicas[address].offset())))
	}
	return all
}

// probeReplicas asks the replicas of a shard for their state, at most once in probeInterval for each primary. It
// publishes each change, so that a client that keeps an answer learns when to ask again.
func (s *sentinel) probeReplicas(ctx context.Context, r supervisor.Route) probe {
	s.probing.Lock()
	defer s.probing.Unlock()
	last := s.probes[r.Shard]
	if last.primary == r.Primary && time.Since(last.at) < probeInterval {
		return last
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	states := make([]info, len(r.Voters))
	var wg sync.WaitGroup
	for n, address := range r.Voters {
		if address != r.Primary {
			wg.Go(func() {
				peer := s.machine.connect(address, s.machine.peerLogins)
				defer peer.close()
				states[n], _ = peer.info(ctx, "replication") // a replica without an answer is down
			})
		}
	}
	wg.Wait()
	p := probe{replicas: map[string]info{}, primary: r.Primary, at: time.Now()}
	for n, address := range r.Voters {
		p.replicas[address] = states[n]
		if p.isUp(address) && !last.isUp(address) {
			s.publishAboutReplica("-sdown", r, address)
		} else if !p.isUp(address) && last.isUp(address) && address != r.Primary {
			s.publishAboutReplica("+sdown", r, address)
		}
	}
	s.probes[r.Shard] = p
	return p
}

// watchServers probes the replicas while a client waits for news of them. It also keeps publishing +sdown for a primary
// that this agent no longer knows, because a client that listens only here must then ask another agent.
func (s *sentinel) watchServers(ctx context.Context) {
	known := map[shard.ID]string{}
	for tasks.Wait(ctx, probeInterval) == nil {
		lost := maps.Clone(known)
		for _, r := range s.routes() {
			if r.Primary == "" {
				continue
			}
			known[r.Shard] = r.Primary
			delete(lost, r.Shard)
			if s.hasSubscriber("-sdown") || s.hasSubscriber("+sdown") {
				s.probeReplicas(ctx, r)
			}
		}
		for id, address := range lost {
			for _, name := range s.machine.cfg.sentinelNames(id) {
				s.publish("+sdown", "master "+name+" "+spaced(address))
			}
		}
	}
}

func describeServer(name, address, flags string) mapping {
	host, port, _ := net.SplitHostPort(address)
	return mapping{"name", name, "ip", host, "port", port, "runid", "", "flags", flags}
}

// announceSwitches publishes +switch-master whenever a shard has a new primary. Like Sentinel, it then publishes +slave
// for each replica, which is the only one of the two that node-redis hears.
func (s *sentinel) announceSwitches(ctx context.Context) {
	named := map[shard.ID]string{}
	for tasks.Wait(ctx, announceInterval) == nil {
		for _, r := range s.routes() {
			before := named[r.Shard]
			if r.Primary == "" || r.Primary == before {
				continue
			}
			named[r.Shard] = r.Primary
			if before == "" { // the agent has restarted, and a subscriber may have missed a switch
				before = r.Primary
			}
			for _, name := range s.machine.cfg.sentinelNames(r.Shard) {
				s.publish("+switch-master", strings.Join([]string{name, spaced(before), spaced(r.Primary)}, " "))
			}
			for _, address := range r.Voters {
				if address != r.Primary {
					s.publishAboutReplica("+slave", r, address)
				}
			}
		}
	}
}

func (s *sentinel) publishAboutReplica(channel string, r supervisor.Route, address string) {
	for _, name := range s.machine.cfg.sentinelNames(r.Shard) {
		s.publish(channel, strings.Join([]string{"slave", address, spaced(address), "@", name, spaced(r.Primary)}, " "))
	}
}

func (s *sentinel) hasSubscriber(channel string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for session := range s.sessions {
		if session.hears(channel) {
			return true
		}
	}
	return false
}

func (s *sentinel) publish(channel, message string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for session := range s.sessions {
		session.deliver(channel, message)
	}
}

// spaced returns HOST:PORT as "HOST PORT".
func spaced(address string) string {
	host, port, _ := net.SplitHostPort(address)
	return host + " " + port
}
