//go:build servers

package valkey_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"
	"github.com/redis/go-redis/v9/logging"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

const shopGroupDeclaration = `
version: 1
groups:
  valkey:
    storage: valkey
    shards: 3
    settings:
      cluster: true
      tls: on
      agent_password: ${secret:agents}
      users:
        shop: {password: "${secret:shop}"}
`

// shopGroup is a group that speaks the cluster protocol, with TLS, the user "shop", and a shard for each of shardTags.
type shopGroup struct {
	*cluster
	access  clusterAccess
	network *testnet.Network // nil if the machines are on loopback addresses
}

// clientFault disturbs the primary of shard 0.
type clientFault struct {
	name       string
	isLossless bool
	// inject returns when another machine has the primary. The fault lasts until the test calls heal, if that is set.
	inject func(g *shopGroup, primary *machine) (heal func())
}

var (
	switchovers = clientFault{name: "switchovers", isLossless: true, inject: (*shopGroup).switchAllOver}
	move        = clientFault{name: "move", isLossless: true, inject: (*shopGroup).moveAway}

	killedServer = clientFault{name: "killed server", inject: func(g *shopGroup, primary *machine) func() {
		if primary.SignalPIDs(syscall.SIGKILL, primary.pids("valkey/0/server.pid")...) != 1 {
			g.Fatalf("%s has no server of shard 0", primary.Name)
		}
		g.awaitPrimary(primary)
		return nil
	}}
	crashedMachine = clientFault{name: "crashed machine", inject: func(g *shopGroup, primary *machine) func() {
		primary.Kill()
		g.awaitPrimary(primary)
		return primary.start
	}}
	cutFromPeers = clientFault{name: "cut from peers", inject: func(g *shopGroup, primary *machine) func() {
		return g.cutOff(primary, 0 /* firstEnd */)
	}}
	silentMachine = clientFault{name: "silent machine", inject: func(g *shopGroup, primary *machine) func() {
		return g.cutOff(primary, testnet.Clients)
	}}
)

//test:ci
func TestClusterClientsFollowSwitchoversAndCrash(t *testing.T) {
	runClusterApps(t, switchovers, killedServer)
}

// TestFaultsOfClusterClients produces the figures in docs/how-to/valkey/cluster-clients.md.
func TestFaultsOfClusterClients(t *testing.T) {
	runClusterApps(t, switchovers, move, killedServer, crashedMachine, cutFromPeers, silentMachine, switchovers)
}

//test:ci
func TestClientsPageShowsTestedConfigurations(t *testing.T) {
	var sources string
	files, _ := filepath.Glob("testdata/cluster/*") // the pattern is valid
	for _, file := range append(files, "cluster_apps_test.go") {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		sources += string(text)
	}
	page, err := os.ReadFile("../../docs/how-to/valkey/cluster-clients.md")
	blocks := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if err != nil || len(blocks) == 0 {
		t.Fatalf("got %d examples and the error %v", len(blocks), err)
	}
	withoutLayout := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	for _, block := range blocks {
		if !strings.Contains(withoutLayout(sources), withoutLayout(block[1])) {
			t.Errorf("no application has this configuration:\n%s", block[1])
		}
	}
}

// runClusterApps runs all applications through a sequence of faults, and logs what they have seen.
func runClusterApps(t *testing.T, faults ...clientFault) {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: a network namespace needs root")
	}
	logging.Disable()
	g := &shopGroup{cluster: newCluster(t, 4)}
	g.connectNamespaces()
	g.deploy()
	all := startClusterApps(t, g.access, g.machines[0].Dir)
	g.awaitResumption(all)
	table := newExperienceTable(all)
	defer func() { t.Log("\n" + table.String()) }()
	table.addColumn("start")
	for _, fault := range faults {
		t.Log(time.Now().Format(time.StampMilli), fault.name)
		g.play(fault, all)
		table.addColumn(fault.name)
	}
}

// connectNamespaces gives each machine its own network namespace.
func (g *shopGroup) connectNamespaces() {
	network, err := testnet.New(len(g.machines))
	g.Must(err)
	g.Cleanup(func() { g.Must(network.Remove()) })
	g.network = network
	for i, m := range g.machines {
		m.IP, m.Network = network.Address(i), network.Path(i)
		m.config["listen"] = m.IP + ":6379"
	}
}

// deploy starts the machines, and creates the group.
func (g *shopGroup) deploy() {
	g.Secure = true
	g.access = clusterAccess{username: "shop", password: password, caFile: g.machines[0].Path("group-ca.pem")}
	for _, m := range g.machines {
		delete(m.config, "password_file")
		g.access.hosts = append(g.access.hosts, m.IP)
	}
	founders, others := g.machines[:3], g.machines[3:]
	for _, m := range founders {
		m.start()
	}
	for name, value := range map[string]string{"shop": password, "agents": "another one"} {
		g.Await("the secret", func() error {
			_, err := rig.Output(g.Command(value, "secret", "set", "valkey/"+name))
			return err
		})
	}
	for _, m := range others { // their tokens need a cluster that runs
		m.start()
		g.AwaitOutput("node ls", m.Name)
	}
	g.Cairn("policy", "set", "balance=off") // only the test moves the primaries
	_, err := rig.Output(g.Command(shopGroupDeclaration, append([]string{"apply", "-f", "-"}, fastGates...)...))
	g.Must(err)
	ca := g.Cairn("ca", "export", "--group", "valkey")
	g.Must(os.WriteFile(g.access.caFile, []byte(ca), 0o644))
	g.roots = &tls.Config{RootCAs: x509.NewCertPool()}
	g.roots.RootCAs.AppendCertsFromPEM([]byte(ca))
	g.access.tlsConfig = g.roots
	g.login = []redis.DialOption{
		redis.DialUsername("shop"), redis.DialPassword(password), redis.DialUseTLS(true), redis.DialTLSConfig(g.roots),
	}
	g.settleAll()
}

// settleAll waits until each shard has a primary and two replicas, and each seed names all of them.
func (g *shopGroup) settleAll() {
	g.Helper()
	for shard := range shardTags {
		g.settle(shard)
	}
	for _, seed := range g.access.seeds() {
		g.Await("a complete map at "+seed, func() error {
			conn, err := g.dial(seed, g.login...)
			if err != nil {
				return err
			}
			defer conn.Close()
			nodes, err := redis.String(conn.Do("CLUSTER", "NODES"))
			if err == nil && strings.Count(nodes, " connected") != 3*len(shardTags) {
				return fmt.Errorf("got\n%s", nodes)
			}
			return err
		})
	}
}

func (g *shopGroup) dialShard(m *machine, shard int) redis.Conn {
	g.Helper()
	conn, err := g.dial(fmt.Sprint(m.IP, ":", 6379+shard), g.login...)
	g.Must(err)
	g.Cleanup(func() { _ = conn.Close() })
	return conn
}

// play injects a fault. The applications must resume while it lasts, and again after it.
func (g *shopGroup) play(fault clientFault, all []*clusterApp) {
	safeAfter := latestClusterRequests(all) // the numbers above these must arrive
	heal := fault.inject(g, g.settle(0))
	g.awaitResumption(all)
	if !fault.isLossless {
		safeAfter = latestClusterRequests(all)
	}
	if heal != nil {
		heal()
	}
	g.settleAll()
	g.awaitResumption(all)
	var primaries []redis.Conn
	for shard := range shardTags {
		primaries = append(primaries, g.dialShard(g.settle(shard), shard))
	}
	for i, a := range all {
		switch {
		case a.consume == nil:
			g.checkWrites(a, primaries, safeAfter[i])
		case a.request != "publish": // a subscriber misses the messages that are sent while it subscribes again
			g.awaitJobs(a, safeAfter[i])
		}
	}
}

func latestClusterRequests(all []*clusterApp) (numbers []int) {
	for _, a := range all {
		numbers = append(numbers, a.latestRequest())
	}
	return numbers
}

// awaitResumption waits until requests that start from now on have succeeded, in each application and on each shard.
func (g *shopGroup) awaitResumption(all []*clusterApp) {
	g.Helper()
	after := latestClusterRequests(all)
	g.Await("the applications", func() (err error) {
		for i, a := range all {
			err = errors.Join(err, a.hasResumed(after[i]))
		}
		return err
	})
}

// checkWrites fails if a transaction is torn, or if an acknowledged write with a number above safeAfter is lost.
func (g *shopGroup) checkWrites(a *clusterApp, primaries []redis.Conn, safeAfter int) {
	g.Helper()
	acked, _ := a.history()
	var stored []int
	for shard, conn := range primaries {
		const both = "return {redis.call('LRANGE', KEYS[1], 0, -1), redis.call('LRANGE', KEYS[2], 0, -1)}"
		lists, err := redis.Values(conn.Do("EVAL", both, 2, a.key(shard), a.key(shard)+":twin"))
		g.Must(err)
		var list, twin []int
		_, err = redis.Scan(lists, &list, &twin)
		g.Must(err)
		if a.request == "transaction" && !slices.Equal(list, twin) {
			g.Errorf("%s: a transaction on shard %d is torn: the lists differ, and have %d and %d numbers",
				a.name, shard, len(list), len(twin))
		}
		stored = append(stored, list...)
	}
	if lost := missingAbove(safeAfter, acked, stored); len(lost) > 0 {
		g.Errorf("%s: the acknowledged writes %v are lost", a.name, lost)
	}
	slices.Sort(stored)
	if repeated := len(stored) - len(slices.Compact(stored)); repeated > 0 {
		g.Logf("%s: so far, the library has applied %d writes twice", a.name, repeated)
	}
}

// awaitJobs waits until the worker has finished each job with a number above safeAfter that was accepted so far.
func (g *shopGroup) awaitJobs(a *clusterApp, safeAfter int) {
	g.Helper()
	acked, _ := a.history()
	g.Await("the jobs of "+a.name, func() error {
		_, received := a.history()
		if missing := missingAbove(safeAfter, acked, received); len(missing) > 0 {
			return fmt.Errorf("the jobs %v have not finished", missing)
		}
		return nil
	})
}

// missingAbove returns the wanted numbers above a limit that are not among those that the test has got.
func missingAbove(limit int, want, got []int) []int {
	got = slices.Sorted(slices.Values(got))
	return slices.DeleteFunc(slices.Clone(want), func(n int) bool {
		_, found := slices.BinarySearch(got, n)
		return found || n <= limit
	})
}

// switchAllOver hands each shard over three times. A connection that is idle meanwhile must stay open, and be
// redirected to the successor.
func (g *shopGroup) switchAllOver(*machine) func() {
	for range 3 {
		for shard, tag := range shardTags {
			old := g.settle(shard)
			successor := g.copiesAfter(old, shard)[0]
			idle := g.dialShard(old, shard)
			g.Await("the switchover", func() error {
				_, err := g.Try("shard", "transfer", fmt.Sprint("valkey/", shard), "--to", successor.Name)
				return err
			})
			g.settle(shard)
			_, err := idle.Do("GET", tag)
			if rig.Contains(fmt.Sprint(err), "MOVED ", fmt.Sprint(successor.IP, ":", 6379+shard)) != nil {
				g.Errorf("shard %d: an idle connection has got %v, want MOVED to %s", shard, err, successor.IP)
			}
		}
	}
	return nil
}

// copiesAfter returns the other machines with a copy of a shard, in a circle that starts after the given one.
func (g *shopGroup) copiesAfter(m *machine, shard int) []*machine {
	i := slices.Index(g.machines, m)
	others := slices.Concat(g.machines[i+1:], g.machines[:i])
	return slices.DeleteFunc(others, func(m *machine) bool { return m.report(shard).State == "" })
}

// moveAway moves the primary of shard 0 to the machine that has had no copy, so no client knows its address.
func (g *shopGroup) moveAway(primary *machine) func() {
	replicas := g.copiesAfter(primary, 0 /* shard */)
	spare := g.others(append(replicas, primary)...)[0]
	targets := strings.Join([]string{replicas[0].Name, replicas[1].Name, spare.Name}, ",")
	g.Cairn("shard", "move", "valkey/0", "--to", targets, "--leader", spare.Name, "--wait")
	g.awaitPrimary(g.others(spare)...)
	return nil
}

// cutOff drops all packets between a machine and the ends of the network from firstEnd on.
func (g *shopGroup) cutOff(m *machine, firstEnd int) (mend func()) {
	own := slices.Index(g.machines, m)
	forEachLink := func(change func(from, to int) error) {
		for end := firstEnd; end < len(g.machines); end++ {
			if end != own {
				g.Must(errors.Join(change(own, end), change(end, own)))
			}
		}
	}
	m.MayFailOver()
	forEachLink(g.network.Cut)
	g.awaitPrimary(m)
	return func() { forEachLink(g.network.Mend) }
}

// experienceTable has a row for each application, and a column for each fault.
type experienceTable struct {
	apps    []*clusterApp
	columns []string
	cells   map[*clusterApp][]string
	errors  []string // a line for each fault, application and message
}

func newExperienceTable(all []*clusterApp) *experienceTable {
	return &experienceTable{apps: all, cells: map[*clusterApp][]string{}}
}

// addColumn records what the applications have seen since the previous call.
func (t *experienceTable) addColumn(fault string) {
	t.columns = append(t.columns, fault)
	for _, a := range t.apps {
		e := a.takeExperience()
		t.cells[a] = append(t.cells[a], e.String())
		for _, message := range slices.Sorted(maps.Keys(e.errors)) {
			line := fmt.Sprintf("%s: %s: %d times %.200s", fault, a.name, e.errors[message], message)
			t.errors = append(t.errors, line)
		}
	}
}

func (t *experienceTable) String() string {
	lines := []string{"| | " + strings.Join(t.columns, " | ") + " |", strings.Repeat("|---", len(t.columns)+1) + "|"}
	for _, a := range t.apps {
		lines = append(lines, "| "+a.name+" | "+strings.Join(t.cells[a], " | ")+" |")
	}
	return strings.Join(append(lines, t.errors...), "\n")
}
