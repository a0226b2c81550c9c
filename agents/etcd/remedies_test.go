//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
)

// These tests follow the advice that Cairn prints, on a cluster with the settings of cairn setup. The tests of Valkey's
// agent follow the warnings of health.Machine.

// warningCase causes a warning of the agent, and does what the warning says.
type warningCase struct {
	topic  string
	follow func(c *setUp, follower *machine)
}

var warningCases = []warningCase{
	{"alarm", func(c *setUp, m *machine) {
		c.Await("a full database", func() (err error) {
			for err == nil {
				err = m.put(strings.Repeat("x", 1<<20))
			}
			return rig.Contains(err.Error(), "database space exceeded")
		})
		m.AwaitWarning("NOSPACE").Run(`etcdctl .* alarm disarm`)
		c.Await("a write", func() error { return m.put("") })
	}},
	{"alarm", func(c *setUp, m *machine) {
		c.Must(c.etcd(m.endpoint, func(ctx context.Context, e *clientv3.Client) error {
			alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_CORRUPT}
			_, err := pb.NewMaintenanceClient(e.ActiveConnection()).Alarm(ctx, alarm)
			return err
		}))
		m.AwaitWarning("CORRUPT").Run(`etcdctl .* alarm disarm`) // no member really differs
		c.Await("a write", func() error { return m.put("") })
	}},
	{"unresponsive", func(_ *setUp, m *machine) {
		m.Suspend(rig.Server)
		m.AwaitWarning("etcd runs, but does not answer").Find(`etcd\.log`) // the agent restarts the server
	}},
	{"failed", func(_ *setUp, m *machine) {
		m.restart("program: /bin/false")
		m.AwaitWarning("etcd has stopped").Do("exit status 1", func() { m.restart("") })
	}},
	{"failed", func(c *setUp, m *machine) {
		starts := func() int { return strings.Count(m.Read("etcd/agent.log"), "starting etcd") }
		before := starts()
		c.Cairn("shard", "pause", "kv/0")
		c.Await("the pause", func() error { return rig.Contains(m.Read("etcd/0/member.json"), `"Paused":true`) })
		m.Signal(rig.Server, syscall.SIGKILL)
		m.AwaitWarning("the shard is paused")
		m.restart("")
		w := m.AwaitWarning("etcd is stopped, and the shard is paused")
		if got := starts(); got != before {
			c.Errorf("got %d starts of etcd, want the %d from before the pause", got, before)
		}
		w.Run(`cairn shard resume kv/0`)
	}},
	{"write", func(c *setUp, m *machine) {
		data := m.Path("etcd/0/data")
		c.Must(os.Chmod(data, 0o500))
		m.AwaitObstacle("a test write has failed").Do("the permissions", func() { c.Must(os.Chmod(data, 0o700)) })
	}},
	{"hook", func(c *setUp, m *machine) {
		const hook = "on_role_change: cat ../needed"
		m.restart(hook)
		w := m.AwaitWarning("on_role_change has failed")
		w.Do("the agent's log", func() { c.Must(rig.Contains(m.Read("etcd/agent.log"), "needed: No such file")) })
		m.Write("needed", "")
		w.Do("restart the agent", func() { m.restart(hook) })
	}},
	{"virtual-ip", func(c *setUp, m *machine) {
		m.restart("virtual_ips: {0: [203.0.113.1]}")
		c.AwaitOutput("shard transfer kv/0 --to " + m.Name)
		m.AwaitWarning("203.0.113.1 is unusable").Do("no interface is in its subnet", func() { m.restart("") })
	}},
}

// topicsWithoutAdvice describe work that ends without an operator.
var topicsWithoutAdvice = []string{"joining", "loading", "removed", "snapshot"}

// topicsWithoutCase are the warnings that no test causes. Only a hand-over reports "unreachable", and only until the
// agent's polls report the same fault as "unresponsive". Do not add to them.
var topicsWithoutCase = []string{"unreachable"}

//test:ci
func TestEachWarningHasACase(t *testing.T) {
	topics := slices.Concat(topicsWithoutAdvice, topicsWithoutCase)
	for _, c := range warningCases {
		topics = append(topics, c.topic)
	}
	rig.WantTopics(t, topics, "*.go", "../../shard/vitals.go" /* for shard.Failed */)
}

func TestAdviceOfWarningsEndsThem(t *testing.T) {
	t.Parallel()
	c := startAsSetUp(t)
	for _, w := range warningCases {
		c.Step(w.topic, func() {
			w.follow(c, c.awaitFollower())
			c.AwaitNoProblems()
		})
	}
}

// setUp is a secure cluster with the declaration that cairn setup writes, and a small quota.
type setUp struct {
	harness
	machines []*machine
}

type machine struct {
	*rig.Machine
	cluster  *setUp
	endpoint string // has a port that no other machine uses, because a virtual address takes it on all interfaces
}

func startAsSetUp(t *testing.T) *setUp {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: the agents must switch to another user")
	}
	c := &setUp{harness: newHarness(t)}
	c.Secure = true
	for range 3 {
		m := &machine{Machine: c.Add(), cluster: c}
		addresses, err := freeport.Reserve(2) // peers use the port after that of the clients
		c.Must(err)
		_, port, _ := net.SplitHostPort(addresses[0])
		m.endpoint = net.JoinHostPort(m.IP, port)
		c.machines = append(c.machines, m)
	}
	for _, m := range c.machines {
		m.start("")
	}
	p := etcd.Profile()
	p.Group = "kv"
	text, err := initial.Declaration(p, profile.Values{}, initial.Layout{Replicas: 3})
	c.Must(err)
	c.AwaitOutput("policy set balance=off")
	_, err = rig.Output(c.Command(text, "apply", "-f", "-"))
	c.Must(err)
	c.AwaitNoProblems()
	return c
}

func (c *setUp) awaitFollower() (follower *machine) {
	c.Await("a follower", func() (err error) {
		for _, follower = range c.machines {
			out, _ := follower.Shell("cairn-etcd status")
			if err = rig.Contains(out, " standby "); err == nil {
				break
			}
		}
		return err
	})
	return follower
}

// start starts the machine with a further line in the agent's file.
func (m *machine) start(line string) {
	const file = "group: kv\ndirectory: etcd\nuser: daemon\nflags: [--quota-backend-bytes=8000000]\nlisten: "
	m.Write("etcd.yaml", fmt.Sprint(file, m.endpoint, "\n", line, "\n"))
	m.StartNode("--agent", "program=cairn-etcd,file="+m.Path("etcd.yaml"))
}

func (m *machine) restart(line string) {
	m.StopNode(syscall.SIGTERM)
	_, err := m.Shell("cairn-etcd stop")
	m.cluster.Must(err)
	m.start(line)
}

func (m *machine) put(value string) error {
	return m.cluster.etcd(m.endpoint, func(ctx context.Context, e *clientv3.Client) error {
		_, err := e.Put(ctx, "key", value)
		return err
	})
}
