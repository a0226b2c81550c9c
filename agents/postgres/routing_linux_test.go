//go:build servers

package postgres_test

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

var addressRounds = flag.Int("address-rounds", 0,
	"repeat each fault of TestVirtualIPUnderFaults this often with the default leases, and enforce its time limits")

// addressFault makes a primary lose its role, and returns the repair.
type addressFault struct {
	name   string
	inject func(*lan, *machine) (repair func())
}

var addressFaults = []addressFault{
	{"switchover", func(l *lan, m *machine) func() {
		l.transfer(l.others(m)[0])
		return func() {}
	}},
	{"kill-all", func(_ *lan, m *machine) func() { m.Kill(); return m.start }},
	{"kill-node-and-agent", func(_ *lan, m *machine) func() { // the server stays reachable
		m.StopNode(syscall.SIGKILL)
		m.Signal(rig.Agent, syscall.SIGKILL)
		return m.start
	}},
	{"pause-agent", func(_ *lan, m *machine) func() { return m.Suspend(rig.Agent) }},
	{"pause-node", func(_ *lan, m *machine) func() { return m.Suspend(rig.Node) }},
	{"cut-cable", func(l *lan, m *machine) func() {
		m.MayFailOver()
		l.ip("link set %s nomaster", l.port(m))
		return func() { l.ip("link set %s master %s", l.port(m), l.bridge) }
	}},
	{"cut-from-peers", func(l *lan, m *machine) func() { // clients still reach the machine
		route := func(verb string) {
			for _, peer := range l.others(m) {
				l.ip("-n %s route %s blackhole %s", l.port(m), verb, peer.IP)
			}
		}
		m.MayFailOver()
		route("add")
		return func() { route("delete") }
	}},
}

// promotedAt returns when the server has last become a primary, according to its log.
func (m *machine) promotedAt() time.Time {
	lines := regexp.MustCompile(`(?m)^(\S+ \S+) .*ready to accept connections`).
		FindAllStringSubmatch(m.Read("pg/0/server.log"), -1)
	at, err := time.ParseInLocation(time.DateTime, lines[len(lines)-1][1], time.Local)
	m.cluster.Must(err)
	return at
}

// startAll returns the primary of a new group with the table t.
func (l *lan) startAll(createFlags ...string) *machine {
	for _, m := range l.machines {
		m.start()
	}
	l.create(createFlags...)
	l.primary().exec("create table t (v text)")
	return l.primary()
}

func TestVirtualIPUnderFaults(t *testing.T) {
	t.Parallel()
	l := newCluster(t, 3).newLAN()
	if *addressRounds > 0 {
		for _, m := range l.machines {
			m.Flags = append(m.Flags, "--support-duration=240ms")
		}
	}
	l.startAll()
	for range max(1, *addressRounds) {
		for _, fault := range addressFaults {
			l.measureFault(fault)
		}
	}
}

func (l *lan) measureFault(fault addressFault) {
	const (
		clientTimeout = 400 * time.Millisecond
		maxOverlap    = 1250 * time.Millisecond // the lifetime, and the slack of the kernel's timer
		maxOutage     = time.Second
	)
	former := l.healthy()
	var clients []*addressClient
	var overlaps []func() time.Duration
	for _, address := range []string{l.ipv4, l.ipv6} {
		client := l.startAddressClient(address, "6432", clientTimeout)
		client.awaitWrite(former, time.Now())
		clients, overlaps = append(clients, client), append(overlaps, l.measureOverlap(address))
	}
	start := time.Now()
	repair := fault.inject(l, former)
	next := l.successor(former)
	promoted := next.promotedAt()
	l.awaitOnlyHolder(next)
	for _, client := range clients {
		client.awaitWrite(next, start)
	}
	repair()
	primary := l.healthy()
	for i, client := range clients {
		client.awaitWrite(primary, time.Now())
		client.finish(primary)
		for _, w := range client.writes {
			ledAgain := former.promotedAt().After(promoted) && w.acked.After(former.promotedAt())
			if w.machine == former.Name && w.sent.After(promoted) && !ledAgain {
				l.Errorf("%s: the former primary has accepted the write %+v", fault.name, w)
			}
		}
		overlap, outage := overlaps[i](), client.awaitWrite(next, start).Sub(promoted)
		l.Logf("%-19s %-25s promotion %5d ms, then first write %4d ms, overlap %4d ms", fault.name, client.address,
			promoted.Sub(start).Milliseconds(), outage.Milliseconds(), overlap.Milliseconds())
		if *addressRounds > 0 && (overlap > maxOverlap || outage > maxOutage) {
			l.Errorf("want the first write within %s, and an overlap of at most %s", maxOutage, maxOverlap)
		}
	}
}

func TestVirtualIPOutlastsShortLapse(t *testing.T) {
	t.Parallel()
	l := newCluster(t, 3).newLAN()
	l.startAll()
	l.Cairn("policy", "set", "--keyspace", "pg", "failover_after=30s")
	p := l.healthy()
	for _, role := range []rig.Role{rig.Node, rig.Agent} {
		l.awaitOnlyHolder(p)
		clients := []*addressClient{
			l.startAddressClient(p.IP, "6432", patience), // for comparison
			l.startAddressClient(l.ipv4, "6432", patience),
			l.startAddressClient(l.ipv6, "6432", patience),
		}
		for _, client := range clients {
			client.awaitWrite(p, time.Now())
		}
		resume := p.Suspend(role)
		<-time.After(3 * time.Second) // longer than the lease and the address's lifetime together
		resume()
		for _, client := range clients {
			client.finishWithoutErrors(p)
		}
	}
	p.wantLog("released the virtual IP address", 0)
}

func TestVirtualIPProblemsAreReported(t *testing.T) {
	t.Parallel()
	l := newCluster(t, 3).newLAN()
	l.ip("address add %s/32 dev %s", l.ipv4, l.bridge)
	l.startAll()
	p := l.healthy()
	l.AwaitOutput("shard show pg/0", l.ipv4+" is unusable", "02:00:00:00:00:01")
	l.startAddressClient(l.ipv6, "6432", patience).finishWithoutErrors(p)
	p.wantLog(`took the virtual IP address" shard=0 address=`+l.ipv4, 0)
	l.ip("address delete %s/32 dev %s", l.ipv4, l.bridge)
	l.awaitOnlyHolder(p)

	standby := l.others(p)[0]
	l.ip("netns exec %s sysctl -w net.ipv6.conf.eth0.ndisc_notify=0", l.port(standby))
	l.AwaitOutput("shard show pg/0", "cannot take over", "ndisc_notify=1")
}

//test:ci
func TestOnlyAgentHasCapability(t *testing.T) {
	t.Parallel()
	for name, launch := range map[string]string{
		"root": "",
		"systemd": asServerUser +
			" --inh-caps +net_admin --ambient-caps +net_admin --bounding-set -all,+net_admin --nnp",
	} {
		t.Run(name, func(t *testing.T) {
			l := newCluster(t, 1).newLAN()
			m := l.machines[0]
			m.config["on_role_change"] = "cat /proc/self/status >hook-$CAIRN_ROLE"
			m.writeConfig()
			m.ownDir("pg")
			agent := func(launch string) *exec.Cmd {
				return exec.Command("nsenter", strings.Fields(fmt.Sprintf("--net=%s %s %s/cairn-postgres run %s",
					m.Network, launch, tools, m.Path("postgres.yaml")))...)
			}
			_, err := rig.Output(agent(asServerUser))
			l.Must(rig.Contains(fmt.Sprint(err), "needs the capability CAP_NET_ADMIN"))
			process := m.Spawn(agent(launch), "agent.log")
			l.Await("the agent", func() error { return m.check("/liveness") })
			l.startAll("replicas=1")
			l.awaitOnlyHolder(m)

			const none, netAdmin = "\t0000000000000000", "\t0000000000001000"
			threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", process.PID()))
			l.Must(err)
			for _, path := range threads {
				status, err := os.ReadFile(path)
				l.Must(err)
				l.Must(rig.Contains(string(status), "CapPrm:"+netAdmin, "CapInh:"+none, "CapAmb:"+none))
			}
			l.Must(rig.Contains(m.exec("select pg_read_file('/proc/self/status')"), "CapPrm:"+none, "CapInh:"+none))
			l.Await("the hook", func() error { return rig.Contains(m.Read("pg/hook-primary"), "CapPrm:"+none) })
		})
	}
}

const asServerUser = "setpriv --reuid postgres --regid postgres --init-groups"

func TestHookAndAddressWithWitnessAndObserver(t *testing.T) {
	t.Parallel()
	l := newCluster(t, 4).newLAN()
	for _, m := range l.machines {
		m.config["on_role_change"] = `printf '%s ' "$CAIRN_PREVIOUS_ROLE>$CAIRN_ROLE" >>roles`
	}
	first := l.startAll("replicas=2", "witnesses=1", "observers=1")
	awaitRoles := func(want string) (found *machine) {
		l.Await("the roles "+want, func() error {
			var got []string
			for _, found = range l.machines {
				got = append(got, found.Read("pg/roles"))
				if got[len(got)-1] == want {
					return nil
				}
			}
			return fmt.Errorf("got %q", got)
		})
		return found
	}
	second := awaitRoles(">none none>standby ")
	awaitRoles(">none none>observer ")
	l.awaitOnlyHolder(first)
	l.Await("the hand-over", func() error {
		_, err := l.Try("shard", "transfer", "pg/0", "--to", second.Name)
		return err
	})
	awaitRoles(">none none>primary primary>switchover switchover>none none>standby ")
	awaitRoles(">none none>standby standby>primary ")
	l.awaitOnlyHolder(second)
}

func TestHungHookDelaysNoFailover(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.config["on_role_change"], m.config["on_role_change_timeout"] = "exec sleep 3600", "1h"
		if m.Name == "db3" {
			m.config["on_role_change_timeout"] = "1s"
		}
	})
	c.AwaitOutput("shard show pg/0", "on_role_change has failed: it was killed after 1s")
	c.transfer(c.machines[0])
	former := c.machines[1]
	c.transfer(former)
	resume := former.Suspend(rig.Node)
	c.successor(former).exec("insert into t values ('1')")
	resume()
	c.awaitRows("1")
}

func TestHookLearnsOfAbandonedSwitchover(t *testing.T) {
	runScript(t, 2, func(s *script) {
		first, second := s.machines[0], s.machines[1]
		first.config["on_role_change"] = fmt.Sprintf(
			`printf '%%s ' $CAIRN_ROLE >>%s; [ $CAIRN_ROLE != switchover ] || exec sleep 3600`, first.Path("roles"))
		first.config["on_role_change_timeout"] = "1h"
		s.open()
		s.confirmStandbys(second)
		prepare := func(ctx context.Context) error {
			return s.agents[first].PrepareYield(ctx, 0, s.epoch, s.member(second))
		}
		awaitRoles := func(want string) {
			s.Await("the hook", func() error { return rig.Contains(first.Read("roles"), want) })
		}
		s.Must(prepare(s.Context()))
		awaitRoles("none primary switchover primary")
		waiting := s.start(prepare)
		awaitRoles("switchover primary switchover")
		s.fence(first)
		awaitRoles("switchover primary switchover none")
		s.Must(<-waiting.result)
	})
}

// exampleFile writes the first block of a page in a language to a file. It replaces example values, given in pairs.
func (c *cluster) exampleFile(page, language string, replacements ...string) (path string) {
	text, err := os.ReadFile(filepath.Join("../../docs/how-to/postgres", page))
	c.Must(err)
	block := regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindStringSubmatch(string(text))[1]
	path = filepath.Join(c.Dir, "example."+language)
	c.Must(os.WriteFile(path, []byte(strings.NewReplacer(replacements...).Replace(block)), 0o755))
	return path
}

func needProgram(t *testing.T, name string) {
	if _, err := exec.LookPath(name); err != nil {
		t.Skip("SKIPPED:", err)
	}
}

//test:ci
func TestHAProxyPage(t *testing.T) {
	needProgram(t, "haproxy")
	c := startCluster(t, nil)
	proxy := c.outsider("haproxy", 100)
	proxy.port = 5001
	replacements := []string{"bind :", "bind " + proxy.IP + ":"}
	for _, m := range c.machines {
		replacements = append(replacements, m.Name+":5432", m.IP+":6432")
	}
	file := c.exampleFile("load-balancer.md", "text", replacements...)
	c.machines[0].Spawn(exec.Command("haproxy", "-db", "-f", file), "haproxy.log")
	client := c.startAddressClient(proxy.IP, "5000", time.Hour) // only HAProxy can end its wait for a frozen machine
	client.awaitWrite(c.primary(), time.Now())
	second := c.others(c.primary())[0]
	c.transfer(second)
	client.awaitWrite(second, time.Now())
	second.Suspend(rig.Node)
	second.Signal(rig.Agent|rig.Server, syscall.SIGSTOP)
	third := c.successor(second)
	client.awaitWrite(third, time.Now())
	client.finish(third)
	proxy.awaitValue("select pg_is_in_recovery()", "t")
}

//test:ci
func TestPgBouncerPageHidesSwitchovers(t *testing.T) {
	needProgram(t, "pgbouncer")
	t.Parallel()
	l := newCluster(t, 3).newLAN()
	pooler := strings.TrimSuffix(l.ipv4, "100") + "254"
	replacements := []string{
		"10.0.0.100 port=5432", l.ipv4 + " port=6432", "pool1", pooler, "shop", "postgres",
		"/etc/pgbouncer", l.Dir, "/etc/cairn/", "../",
	}
	l.Must(os.WriteFile(filepath.Join(l.Dir, "userlist.txt"),
		[]byte("\"hook\" \"secret\"\n\"postgres\" \"secret\"\n"), 0o644))
	l.machines[0].Spawn(exec.Command("pgbouncer", "-u", "postgres", l.exampleFile("pgbouncer.md", "ini",
		append(replacements, "[pgbouncer]", "[pgbouncer]\nunix_socket_dir =")...)), "pgbouncer.log")
	for _, m := range l.machines {
		m.config["on_role_change"] = l.exampleFile("pgbouncer.md", "bash", replacements...)
		m.Write("pgbouncer.password", "secret\n")
	}
	l.startAll()
	p := l.healthy()
	pgbench := func(args string) *exec.Cmd {
		return exec.CommandContext(t.Context(), filepath.Join(*binDir, "pgbench"),
			append(strings.Fields(args), "postgres://postgres:secret@"+pooler+":6432/postgres")...)
	}
	_, err := rig.Output(pgbench("--initialize"))
	l.Must(err)
	stop := l.repeat(0, func() { // transactions of several statements, and new logins
		if _, err := rig.Output(pgbench("--no-vacuum --client=4 --rate=50 --time=1")); err != nil {
			t.Error(err)
		}
	})
	switchOver := func(cause func()) {
		client := l.startAddressClient(pooler, "6432", patience)
		client.awaitWrite(p, time.Now())
		cause()
		p = l.successor(p)
		client.finishWithoutErrors(p)
	}
	for range 3 {
		switchOver(func() { l.transfer(l.others(p)[0]) })
	}
	switchOver(func() { p.StopNode(syscall.SIGTERM) })
	stop()
	for _, m := range l.machines {
		m.wantLog("on_role_change has failed", 0)
	}
}
