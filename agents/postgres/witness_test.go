//go:build servers

package postgres_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// startWithWitness returns a cluster with two copies whose table t is empty. Its first machine is the witness.
func startWithWitness(t *testing.T, configure ...func(*machine)) *cluster {
	t.Parallel()
	c := newCluster(t, 3)
	c.machines[0].withoutAgent = true
	for _, m := range c.machines {
		for _, f := range configure {
			f(m)
		}
		m.start()
	}
	c.create("replicas=2", "witnesses=1")
	primary, _ := c.awaitPair()
	primary.exec("create table t (v text)")
	return c
}

// awaitPair waits until both copies of a cluster from startWithWitness are in sync.
func (c *cluster) awaitPair() (primary, standby *machine) {
	c.Helper()
	c.Await("two copies in sync", func() error {
		var view struct {
			InSync []uint64 `json:"in_sync"`
		}
		out, err := c.Try("shard", "show", "pg/0", "-o", "json")
		if err != nil || json.Unmarshal([]byte(out), &view) != nil || len(view.InSync) != 2 {
			return errors.Join(err, errors.New(out))
		}
		primary, standby = c.machines[1], c.machines[2]
		if standby.check("/primary") == nil {
			primary, standby = standby, primary
		}
		return errors.Join(primary.check("/primary"), standby.check("/replica"))
	})
	return primary, standby
}

//test:ci
func TestTwoCopiesAndWitness(t *testing.T) {
	c := startWithWitness(t)
	former, next := c.awaitPair()
	former.exec("insert into t values ('a')")
	c.Cairn("shard", "transfer", "pg/0", "--to", next.Name)
	c.successor(former).exec("insert into t values ('b')")

	primary, standby := c.awaitPair()
	postmaster := primary.postmaster()
	standby.Kill()
	primary.exec("insert into t values ('c')")
	primary.wantPrimary(postmaster, "after the loss of its standby")

	// A commit waits for the paused agent of a primary that is alone. A new agent restarts the server.
	agent := "cairn-postgres\x00run"
	session := primary.session()
	primary.SignalMatching(agent, syscall.SIGSTOP)
	result := session.PgConn().Exec(t.Context(), "insert into t values ('d')")
	c.Await("a commit that waits", func() error {
		if primary.SignalMatching("INSERT", 0) == 0 {
			return errors.New("no process runs the statement")
		}
		return nil
	})
	primary.SignalMatching(agent, syscall.SIGCONT)
	c.Must(result.Close())
	primary.SignalMatching(agent, syscall.SIGKILL)
	primary.awaitLog("killing the primary")
	c.primary().exec("insert into t values ('e')")

	standby.start()
	primary, standby = c.awaitPair()
	primary.Kill()
	c.successor(primary).exec("insert into t values ('f')")
	standby.awaitValue(selectRows, "a,b,c,d,e,f")
}

func TestRolloutsWithTwoCopiesAndObserver(t *testing.T) {
	c := startWithWitness(t)
	observer := c.add()
	observer.config["replay_delay"], observer.Flags = "1h", []string{"--locality", "use=reports"}
	c.Cairn("policy", "set", "--keyspace", "pg", "constraints=-use=reports")
	observer.start()
	c.AwaitOutput("policy set --keyspace pg observers=1 observer_constraints=+use=reports")
	c.Await("the observer", func() error { return observer.check("/observer") })
	c.primary().exec("insert into t values ('a')")

	observer.Write("pg.yaml", "parameters: {shared_buffers: 24MB}\ntls: "+cmp.Or(c.tls, "off"))
	c.Cairn("config", "set", "pg", "--file", observer.Path("pg.yaml"))
	for _, command := range []string{"config rollout pg", "restart --nodes db1,db2,db3,db4"} {
		args := strings.Fields(command + " --wait --settle 1s --bake 3s --deadline 90s --max-slowdown 0")
		c.Must(rig.Contains(fmt.Sprint(c.Try(args...)), "4 of 4 nodes changed"))
	}
	primary, _ := c.awaitPair()
	primary.exec("insert into t values ('b')")
	for _, m := range c.machines[1:] {
		m.awaitValue("show shared_buffers", "24MB")
		m.wantLog("msg=rewinding", 0)
	}
	primary.awaitValue(selectRows, "a,b")
	observer.awaitValue(selectRows, "")
	c.Await("an observer without warnings", func() error {
		out, err := observer.get("/observer")
		if strings.Contains(out, "warnings") {
			return errors.New(out)
		}
		return err
	})
	c.AwaitOutput("status") // fails if the cluster has a problem
}

func TestAdoptWithWitnessAndMinCopies(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.machines[0].withoutAgent = true
	primary, standby := c.machines[1], c.machines[2]
	data := primary.ownDir("old") + "/main"
	primary.byHand("initdb", "-D", data, "--auth=trust", "--no-sync")
	primary.byHand("pg_ctl", "start", "-D", data, "-l", primary.Path("old/log"),
		"-o", fmt.Sprintf("-h %s -p %d -k %s", primary.IP, primary.port, primary.Path("old")))
	writer := primary.session()
	for _, m := range c.machines {
		m.adopt(m.ownDir("old") + "/main")
		m.start()
	}
	c.create("replicas=2", "witnesses=1", "min_copies=2")
	c.awaitPair()
	_, err := query(writer, "create table t (v text)")
	c.Must(err)

	standby.Kill()
	result := writer.PgConn().Exec(t.Context(), "insert into t values ('a')")
	c.AwaitOutput("shard show pg/0", "commits wait")
	if got := primary.exec(selectRows); got != "" {
		t.Errorf("got the rows %q, want the commit to wait for a second copy", got)
	}
	c.Cairn("policy", "set", "--keyspace", "pg", "min_copies=1")
	primary.awaitValue(selectRows, "a")
	c.Must(result.Close())
}

// Standbys that verify their primary can never stream from a server without a certificate.
func TestAdoptionWaitsForLowerTLSMode(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.Secure = true
	primary := c.machines[0]
	data := primary.ownDir("old") + "/main"
	primary.byHand("initdb", "-D", data, "--auth=trust", "--no-sync")
	primary.byHand("pg_ctl", "start", "-D", data, "-l", primary.Path("old/log"),
		"-o", fmt.Sprintf("-h %s -p %d -k %s", primary.IP, primary.port, primary.Path("old")))
	primary.exec("create table t as select 'a' v")
	for _, m := range c.machines {
		m.adopt(m.ownDir("old") + "/main")
		m.start()
	}
	c.tls = "verify"
	c.create()
	c.awaitProblem("server refused TLS connection")

	primary.Write("pg.yaml", "tls: serve")
	c.Cairn("config", "set", "pg", "--file", primary.Path("pg.yaml"))
	c.Cairn(append([]string{"config", "rollout", "pg", "--force", "--wait"}, fastGates...)...)
	c.healthy()
	c.awaitRows("a")
}
