//go:build servers

package valkey_test

import (
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
)

// These tests follow the advice that Cairn prints, on a cluster with the settings of cairn setup.

// warningCase causes a warning of the agent or the kit, and does what the warning says.
type warningCase struct {
	topic  string
	follow func(c *setUp, primary, replica *machine)
}

const reload = `cairn-valkey reload`

var warningCases = []warningCase{
	{"out-of-memory", func(c *setUp, p, _ *machine) {
		p.setParameter("maxmemory", "8mb")
		conn := c.connect(p)
		defer conn.Close()
		c.Must(rig.Contains(fmt.Sprint(fill(conn, 200, 200)), "OOM"))
		w := p.AwaitWarning("reached its maxmemory of 8.00M")
		w.Do("raise maxmemory", func() { p.setParameter("maxmemory", "0") })
		c.Must(fill(conn, 200, 200))
		p.cli("flushall")
	}},
	{"min-replicas", func(_ *setUp, p, _ *machine) {
		p.setParameter("min-replicas-to-write", "3")
		w := p.AwaitWarning("min-replicas-to-write is 3, and it has 2")
		w.Do("lower that parameter", func() { p.setParameter("min-replicas-to-write", "0") })
	}},
	{"max-clients", func(c *setUp, p, _ *machine) {
		p.setParameter("maxclients", "32")
		defer c.takeAllConnections(p)()
		p.AwaitWarning("refuses new clients").Run(`cairn-valkey cli client kill user NAME`, "NAME", "shop")
		c.AwaitNoProblems()
		defer c.takeAllConnections(p)()
		p.AwaitWarning("refuses new clients").Do("raise maxclients", func() { p.setParameter("maxclients", "1000") })
		c.Must(c.connect(p).Close())
	}},
	{"maxmemory", func(_ *setUp, _, r *machine) {
		r.cli("config set maxmemory 1")
		w := r.AwaitWarning("would evict keys or refuse writes")
		r.parameters()["maxmemory"] = strings.TrimPrefix(w.Find(`set maxmemory to \d+`), "set maxmemory to ")
		r.writeConfig()
		w.Run(reload)
	}},
	{"users", func(_ *setUp, _, r *machine) {
		r.cli("acl deluser shop")
		r.AwaitWarning("lack their declared passwords or rules: shop").Run(reload)
	}},
	{"users", func(c *setUp, p, _ *machine) {
		p.cli("acl setuser shop off")
		p.AwaitWarning("differ from their declaration: shop").Run(reload)
		c.AwaitNoProblems()
		p.cli("acl setuser shop -keys")
		p.AwaitWarning("differ from their declaration: shop").Do("declare the changes", func() {
			c.Must(c.apply(`{users: {shop: {password: "${secret:shop}", rules: "~* &* +@all -keys"}}}`))
		})
	}},
	{"undeclared-users", func(c *setUp, p, _ *machine) {
		p.cli("acl setuser guest on nopass +ping")
		p.AwaitWarning("are not declared: guest").Run(reload)
		c.AwaitNoProblems()
		p.cli("acl setuser guest on nopass +ping")
		p.AwaitWarning("are not declared: guest").Do("declare them", func() {
			c.Must(c.apply(`{users: {guest: {no_password: true, rules: "+ping"}}}`))
		})
	}},
	{"password", func(c *setUp, p, r *machine) {
		p.MayFailOver()
		p.cli("acl deluser cairn-peer")
		w := r.AwaitWarning("the primary refuses the password of this agent")
		w.Do("on the primary's machine", func() { rig.Warning{Machine: p.Machine, Text: w.Text}.Run(reload) })
	}},
	{"login", func(c *setUp, p, r *machine) {
		r.Write("other.pem", p.Read("valkey/server.pem"))
		r.cli(fmt.Sprintf("config set tls-cert-file %s tls-key-file %[1]s", r.Path("other.pem")))
		r.AwaitWarning("certificate is valid for").Run(reload)
	}},
	{"unreachable", func(c *setUp, _, r *machine) {
		r.setParameter("maxclients", "1000")
		defer c.takeAllConnections(r)()
		r.setParameter("maxclients", "32") // the open connections now take the reserve too
		r.AwaitObstacle("does not answer at its address")
		r.AwaitWarning("refuses new clients").Do("raise maxclients", func() { r.setParameter("maxclients", "1000") })
	}},
	{"settings", func(c *setUp, p, _ *machine) {
		undo := p.chmod("valkey/server.pem", 0)
		_, err := p.tryAgent("reload")
		c.Must(rig.Contains(fmt.Sprint(err), "TLS"))
		p.AwaitWarning("cannot put the settings in force").ReadLog("Permission denied")
		undo()
	}},
	{"snapshot", func(_ *setUp, p, _ *machine) {
		undo := p.blockSnapshots()
		p.cli("bgsave")
		w := p.AwaitWarning("last snapshot has failed")
		w.ReadLog("Is a directory")
		undo()
		w.Run(`cairn-valkey cli .*`)
	}},
	{"refuses-writes", func(_ *setUp, _, r *machine) {
		r.setParameter("stop-writes-on-bgsave-error", "yes")
		undo := r.blockSnapshots()
		r.cli("bgsave")
		w := r.AwaitWarning("refuses writes, because it cannot save a snapshot")
		w.ReadLog("Is a directory")
		undo()
		w.Run(`cairn-valkey cli .*`)
		r.cluster.AwaitNoProblems()
		r.setParameter("stop-writes-on-bgsave-error", "no")
	}},
	{"journal-rewrite", func(_ *setUp, p, _ *machine) {
		undo := p.chmod("valkey/0/data/appendonlydir", 0o500)
		p.cli("bgrewriteaof")
		w := p.AwaitWarning("the last rewrite of the append-only file has failed")
		w.ReadLog("Permission denied")
		undo()
		w.Run(`cairn-valkey cli .*`)
	}},
	{"journal", func(_ *setUp, _, r *machine) {
		undo := r.chmod("valkey/0/data", 0o500)
		r.cli("config set appendonly no")
		r.AwaitWarning("cannot record the state of the append-only file").Do("permission denied", undo)
		r.agent("reload")
	}},
	{"state-not-stored", func(_ *setUp, p, r *machine) {
		undo := r.chmod("valkey/0", 0o500)
		p.cli("incr writes")
		r.AwaitWarning("cannot store the state of the copy").Do("the permissions", undo)
	}},
	{"write", func(_ *setUp, _, r *machine) {
		undo := r.chmod("valkey/0/data", 0o500)
		r.AwaitObstacle("a test write has failed").Do("the permissions", undo)
	}},
	{"directory", func(_ *setUp, _, r *machine) {
		undo := r.chmod("valkey", 0o500)
		r.AwaitWarning("the agent cannot write to").Do("permission denied", undo)
	}},
	{"program", func(c *setUp, _, r *machine) {
		c.Must(os.Remove(r.Path("bin")))
		w := r.AwaitWarning("valkey-server is missing")
		w.Do("install it again", func() { c.Must(os.Symlink(binDir, r.Path("bin"))) })
	}},
	{"disk-space", func(c *setUp, _, r *machine) {
		c.Must(loopdisk.Fill(r.Path("valkey/ballast")))
		r.AwaitWarning("is almost full").Do("make room", func() { c.Must(os.RemoveAll(r.Path("valkey/ballast"))) })
	}},
	{"disk-hung", func(c *setUp, _, r *machine) {
		resume, err := r.disk().Freeze()
		c.Must(err)
		defer resume()
		r.AwaitWarning("has not completed a write").Do("check the device", func() { c.Must(resume()) })
	}},
	{"unresponsive", func(_ *setUp, _, r *machine) {
		r.Suspend(rig.Server)
		r.AwaitWarning("does not answer").Find(`pid \d+`) // the agent continues the process
	}},
	{"stopped", func(c *setUp, _, r *machine) {
		c.Cairn("shard", "pause", "valkey/0")
		c.Await("the pause", func() error { return rig.Contains(r.agent("status"), "paused") })
		r.Signal(rig.Server, syscall.SIGTERM)
		r.AwaitWarning("the server is stopped").Run(`cairn shard resume.*`)
	}},
	{"slow-exit", func(_ *setUp, _, r *machine) {
		undo := r.blockSnapshots()
		r.MayFailOver()
		r.setParameter("tcp-backlog", "100") // it needs a restart
		r.AwaitWarning("has not saved its data yet").ReadLog("Is a directory")
		undo()
	}},
	{"failed", func(c *setUp, p, r *machine) {
		r.MayLoseCopy()
		r.Write("valkey/0/data/appendonlydir/appendonly.aof.manifest", "file missing seq 9 type b\n")
		r.Signal(rig.Server, syscall.SIGKILL)
		w := r.AwaitWarning("the server does not start")
		w.Find("missing")
		w.Run(`cairn shard rebuild .*`, "NODE", r.Name)
	}},
	{"not-replicating", func(c *setUp, p, r *machine) {
		r.cli("config set tls-replication no")
		r.cli("client kill type primary")
		r.AwaitWarning("does not replicate from its leader").Do("the leader's log", func() {
			c.Must(rig.Contains(p.Read("valkey/0/server.log"), "wrong version number")) // of TLS
			r.cli("config set tls-replication yes")
		})
	}},
	{"full-sync", func(c *setUp, p, r *machine) {
		undo := r.blockSnapshots()
		c.causeFullSync(p, r)
		r.AwaitWarning("keeps failing").ReadLog("Is a directory")
		undo()
		p.agent("reload") // it restores the size of the backlog
	}},
	{"not-paced", func(c *setUp, p, r *machine) {
		p.setParameter("repl-diskless-sync", "no")
		p.cli("config set rdb-key-save-delay 1000000") // in microseconds
		c.causeFullSync(p, r)
		p.AwaitWarning("because repl-diskless-sync is no").Do("remove that parameter", func() {
			delete(p.parameters(), "repl-diskless-sync")
			p.setParameter("rdb-key-save-delay", "0")
		})
		p.cli("flushall")
	}},
	{"dns", func(_ *setUp, p, r *machine) {
		hosts := r.Read("hosts")
		r.Write("hosts", strings.Replace(hosts, p.Name, "other", 1))
		r.AwaitWarning("cannot resolve host name "+p.Name).Do("/etc/hosts", func() { r.Write("hosts", hosts) })
	}},
	{"hook", func(c *setUp, _, r *machine) {
		r.config["on_role_change"] = "cat ../needed"
		r.restartAgent()
		w := r.AwaitWarning("on_role_change has failed")
		w.Do("the agent's log", func() { c.Must(rig.Contains(r.Read("valkey/agent.log"), "needed: No such file")) })
		r.Write("needed", "")
		w.Do("restart the agent", r.restartAgent)
	}},
	{"virtual-ip", func(c *setUp, _, r *machine) {
		r.config["virtual_ips"] = map[string][]string{"0": {"203.0.113.1"}}
		r.parameters()["bind"] = r.IP // otherwise the server would take the port of all machines
		r.restartAgent()
		c.transfer(r)
		r.AwaitWarning("203.0.113.1 is unusable").Do("no interface is in its subnet", func() {
			delete(r.config, "virtual_ips")
			r.restartAgent()
		})
	}},
	{"modules", func(c *setUp, p, r *machine) {
		r.Write("other.c", otherModule)
		_, err := r.Shell(fmt.Sprintf("cc -shared -fPIC -o %s %s", r.Path("other.so"), r.Path("other.c")))
		c.Must(err)
		r.config["modules"] = [][]string{{r.Path("other.so")}}
		r.restartAgent()
		c.transfer(r)
		for _, m := range c.others(r) {
			w := m.AwaitWarning("lacks these modules of its primary: other")
			m.config["modules"] = r.config["modules"]
			w.Do("the key modules in the agent's file", m.writeConfig)
			m.MayFailOver()
			w.Run(`cairn restart .*`, "NODE", m.Name)
		}
	}},
}

// topicsWithoutAdvice describe a wait that ends without an operator.
var topicsWithoutAdvice = []string{"awaits-replica", "cloning"}

//test:ci
func TestEachWarningHasACase(t *testing.T) {
	topics := append(slices.Clone(topicsWithoutAdvice), "format") // see TestPrimaryWithUnreadableFormatIsNotForked
	for _, c := range warningCases {
		topics = append(topics, c.topic)
	}
	const kit = "../../shard/supervisor/"
	rig.WantTopics(t, topics, "*.go", kit+"*.go", kit+"health/*.go")
}

func TestAdviceOfWarningsEndsThem(t *testing.T) {
	c := startAsSetUp(t)
	for _, w := range warningCases {
		c.Step(w.topic, func() {
			primary := c.settle(0)
			w.follow(c, primary, c.others(primary)[0])
			c.AwaitNoProblems()
		})
	}
}

// setUp is a cluster with the declaration that cairn setup writes. So it uses TLS and an append-only file, and has no
// password file. Each machine has a host name and a disk, and its agent does not run as root.
type setUp struct{ *cluster }

func startAsSetUp(t *testing.T) *setUp {
	c := &setUp{newCluster(t, 3)}
	c.Secure = true
	hosts := ""
	for _, m := range c.machines {
		hosts += fmt.Sprintln(m.IP, m.Name+".test")
	}
	for _, m := range c.machines {
		mountDisk(m)
		c.Must(os.Symlink(binDir, m.Path("bin")))
		m.Write("hosts", hosts)
		m.Write("resolv.conf", "nameserver "+m.IP+"\n")
		const script = `for f in hosts resolv.conf; do mount --bind "$0/$f" /etc/$f; done; exec "$@"`
		m.Wrapper = []string{"unshare", "--mount", "sh", "-ec", script, m.Dir}
		m.Flags = []string{"--restart-command", c.Tool("cairn-valkey") + " stop " + m.Path("valkey.yaml")}
		delete(m.config, "password_file")
		m.config["user"] = "daemon"
		m.config["listen"] = m.Name + ".test:6379"
		m.config["bin_dir"] = m.Path("bin")
		m.config["parameters"] = map[string]string{}
		m.start()
	}
	for _, name := range append(valkey.Profile().Secrets, "shop") {
		c.Await("the secret", func() error {
			_, err := rig.Output(c.Command(password+name+"\n", "secret", "set", "valkey/"+name))
			return err
		})
	}
	c.Cairn("policy", "set", "balance=off")
	p := valkey.Profile()
	p.EnsureDefaults()
	text, err := initial.Declaration(p, profile.Values{App: "shop"}, initial.Layout{Replicas: 3})
	c.Must(err)
	_, err = rig.Output(c.Command(text, "apply", "-f", "-"))
	c.Must(err)
	c.AwaitNoProblems()
	return c
}

// tryConnect logs in as the application.
func (c *setUp) tryConnect(m *machine) (redis.Conn, error) {
	return c.dial(m.IP+":6379", redis.DialUsername("shop"), redis.DialPassword(password+"shop"),
		redis.DialUseTLS(true), redis.DialTLSConfig(&tls.Config{InsecureSkipVerify: true}))
}

func (c *setUp) connect(m *machine) redis.Conn {
	c.Helper()
	conn, err := c.tryConnect(m)
	c.Must(err)
	return conn
}

// takeAllConnections opens more connections than maxclients allows, and leaves them idle until release is called.
func (c *setUp) takeAllConnections(m *machine) (release func()) {
	var conns []redis.Conn
	for range 40 {
		if conn, err := c.tryConnect(m); err == nil {
			conns = append(conns, conn)
		}
	}
	c.Logf("the server has accepted %d of 40 connections", len(conns))
	return func() {
		for _, conn := range conns {
			_ = conn.Close()
		}
	}
}

// causeFullSync makes a replica miss more writes than the backlog holds.
func (c *setUp) causeFullSync(primary, replica *machine) {
	primary.cli("config set repl-backlog-size 16kb")
	conn := c.connect(primary)
	defer conn.Close()
	defer replica.Suspend(rig.Server)()
	primary.cli("client kill type replica")
	c.Await("the other replica", func() error { return rig.Contains(primary.cli("info replication"), "state=online") })
	for range 10 { // the server trims its backlog in steps
		c.Must(fill(conn, 8, 8))
	}
}

func (m *machine) cli(command string) string {
	m.cluster.Helper()
	return m.agent("cli", strings.Fields(command)...)
}

func (m *machine) parameters() map[string]string { return m.config["parameters"].(map[string]string) }

// setParameter changes the agent's file, and reloads it.
func (m *machine) setParameter(name, value string) {
	m.cluster.Helper()
	m.parameters()[name] = value
	m.writeConfig()
	m.agent("reload")
}

// restartAgent puts the machine's config in force.
func (m *machine) restartAgent() {
	m.writeConfig()
	m.shutDown()
	m.start()
	m.cluster.settle(0)
}

func (m *machine) chmod(name string, mode os.FileMode) (undo func()) {
	before, err := os.Stat(m.Path(name))
	m.cluster.Must(errors.Join(err, os.Chmod(m.Path(name), mode)))
	return func() { m.cluster.Must(os.Chmod(m.Path(name), before.Mode())) }
}

// blockSnapshots puts a directory in the place of the snapshot.
func (m *machine) blockSnapshots() (undo func()) {
	path := m.Path("valkey/0/data/dump.rdb")
	m.cluster.Must(errors.Join(os.RemoveAll(path), os.Mkdir(path, 0o700)))
	m.cluster.Must(os.Truncate(m.Path("valkey/0/server.log"), 0))
	return func() { m.cluster.Must(os.Remove(path)) }
}
