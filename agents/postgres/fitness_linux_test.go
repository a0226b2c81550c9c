//go:build servers

package postgres_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/internal/rig"
)

// In these tests, a standby streams, but would be a worse primary than another copy.

// awaitFault waits until a hand-over to a standby is refused for a reason that its agent has found unasked.
func (m *machine) awaitFault(text string) {
	m.cluster.Helper()
	m.cluster.Await("a fault of "+m.Name, func() error { return m.reports(text) })
	m.cluster.awaitProblem("pg/0 on "+m.Name, text)
	m.cluster.awaitRefusal("shard transfer pg/0 --dry-run --to "+m.Name, text)
}

func (m *machine) awaitFit() {
	m.cluster.Helper()
	m.cluster.AwaitOutput("shard transfer pg/0 --dry-run --to " + m.Name)
}

// wantSuccessor kills the primary's machine, and checks that the first new primary is the wanted one.
func (c *cluster) wantSuccessor(old, want *machine) {
	c.Helper()
	for _, m := range c.others(old) {
		m.Write("pg/agent.log", "")
	}
	old.Kill()
	start := time.Now()
	got := c.successor(old)
	got.exec("insert into t values ('new')")
	c.Logf("writes resumed after %.1f s", time.Since(start).Seconds())
	for _, m := range c.others(old) {
		if m != want && strings.Contains(m.Read("pg/agent.log"), "event=Promoted") || got != want {
			c.Fatalf("%s leads, or %s was promoted first, want only %s", got.Name, m.Name, want.Name)
		}
	}
}

// startLAN is like startCluster, but each machine has a network namespace.
func startLAN(t *testing.T, withWitness bool) (*cluster, *lan) {
	t.Parallel()
	c := newCluster(t, 3)
	l := c.newLAN()
	c.machines[0].withoutAgent = withWitness
	for _, m := range c.machines {
		delete(m.config, "virtual_ips")
		m.start()
	}
	if withWitness {
		c.create("replicas=2", "witnesses=1")
		c.awaitPair()
	} else {
		c.create()
		c.healthy()
	}
	c.Cairn("policy", "set", "balance=off")
	c.primary().exec("create table t (v text)")
	return c, l
}

// closePort makes the server of a machine silent to all others.
func (l *lan) closePort(m *machine) (undo func()) {
	const rule = "-n %s rule %s ipproto tcp sport 6432 blackhole"
	l.ip(rule, l.port(m), "add")
	return func() { l.ip(rule, l.port(m), "del") }
}

func TestUnreachableStandbyIsNotElected(t *testing.T) {
	c, l := startLAN(t, false /* withWitness */)
	for round := range 2 { // either standby may lead the range first
		old := c.healthy()
		closed, open := c.others(old)[round], c.others(old)[1-round]
		undo := l.closePort(closed)
		closed.awaitFault("unable to follow the standby")
		c.wantSuccessor(old, open)
		undo()
		old.start()
		closed.awaitFit()
	}
}

func TestUnreachableStandbyStillTakesOverBesideWitness(t *testing.T) {
	c, l := startLAN(t, true /* withWitness */)
	old, standby := c.awaitPair()
	undo := l.closePort(standby)
	standby.awaitFault("unable to follow the standby")
	old.Kill()
	standby.awaitLog("event=Promoted")
	undo()
	c.successor(old).exec("insert into t values ('a')")
}

func TestStandbyThatWouldRefuseOthersIsReported(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["max_wal_senders"] = 6 })
	c.Cairn("policy", "set", "balance=off")
	p := c.primary()
	standby := c.others(p)[0]
	p.session()
	setRules := func(rules ...string) {
		standby.config["pg_hba"] = append(rules, "host all all 127.0.0.0/8 trust")
		_, err := standby.agent("reload")
		c.Must(err)
	}
	setRules("host all all all reject")
	standby.awaitFault("refuses every client")
	setRules("host postgres all all reject")
	standby.awaitFault("refuses user " + superuser())
	setRules()
	standby.awaitFit()

	var senders []*pgconn.PgConn
	c.Await("the last WAL sender", func() error {
		conn, err := pgconn.Connect(c.Context(), standby.conninfo(0)+" replication=database")
		if err == nil {
			senders = append(senders, conn)
		}
		return rig.Contains(fmt.Sprint(len(senders)), "6")
	})
	standby.awaitFault("max_wal_senders")
	for _, conn := range senders {
		c.Must(conn.Close(c.Context()))
	}
	standby.awaitFit()

	standby.config["peers"] = "192.0.2.0/24"
	standby.restartAgent()
	standby.awaitFault("pg_hba.conf rejects connection")
	c.wantSuccessor(p, c.others(p)[1])
}

func TestRolloutMayTakeFromStandbysWhatPrimaryStillHas(t *testing.T) {
	c := startCluster(t, nil)
	for _, document := range []string{"parameters: {shared_preload_libraries: pg_stat_statements}", "{}"} {
		_, err := rig.Output(c.Command(document, "config", "set", "pg", "-f", "-"))
		c.Must(err)
		c.Cairn(append([]string{"config", "rollout", "pg", "--wait"}, fastGates...)...)
	}
	c.healthy().awaitValue("select current_setting('shared_preload_libraries') ~ 'pg_stat'", "f")
}

func TestExpiredCertificateOfStandbyIsReported(t *testing.T) {
	c := startCluster(t, nil)
	standby := c.others(c.primary())[0]
	public, private, err := ed25519.GenerateKey(nil)
	c.Must(err)
	template := &x509.Certificate{NotAfter: time.Now().Add(-time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)
	c.Must(errors.Join(err, keyErr))
	standby.Write("server.crt", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})))
	standby.Write("server.key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	standby.byHand("install", "-m", "600", standby.Path("server.crt"), standby.Path("server.key"),
		standby.Path("pg/0/data"))
	appendLine([]*machine{standby}, confFile, "ssl = on")
	standby.awaitFault("has expired")
}

func TestStandbyWithoutLogicalSlotIsChosenLast(t *testing.T) {
	c := startCluster(t, withLogicalWAL)
	c.Cairn("policy", "set", "balance=off")
	c.primary().exec(sqlCreateSlot)
	// dropSlot leaves the slot on only one standby. The lock keeps the other one from restarting to get it again.
	dropSlot := func(i int) (p, has *machine) {
		for _, m := range c.machines {
			m.awaitValue(sqlCountSlots, "1")
		}
		p = c.healthy()
		_, err := query(p.session(), "select pg_advisory_lock(hashtext('cairn-postgres restart'))")
		c.Must(err)
		c.Await("the drop", func() error {
			_, err := c.others(p)[i].query("select pg_drop_replication_slot('idle')")
			return err
		})
		c.others(p)[i].awaitFault("logical slot idle")
		return p, c.others(p)[1-i]
	}
	p, has := dropSlot(0)
	c.wantSuccessor(p, has)
	p.start()
	c.MayReportLoss() // if the former primary is rewound before it has seen the slot on its successor
	p, has = dropSlot(1)
	c.Cairn("node", "drain", p.Name, "--wait")
	if got := c.successor(p); got != has {
		t.Errorf("%s leads after the drain, want %s, which has the slot", got.Name, has.Name)
	}
}

func TestDrainNamesSlotThatNoStandbyHas(t *testing.T) {
	c := startCluster(t, withLogicalWAL)
	c.Cairn("policy", "set", "balance=off")
	p := c.healthy()
	holder := p.session()
	_, err := query(holder, "select pg_advisory_lock(hashtext('cairn-postgres restart'))", sqlCreateSlot)
	c.Must(err)
	c.wantFailure("shard transfer pg/0 --dry-run --to "+c.others(p)[0].Name, "logical slot idle", "--force")
	c.awaitRefusal("node drain --dry-run "+p.Name, "could take over")
	c.awaitProblem("logical slot idle")
	c.Must(holder.Close(c.Context()))
	c.Await("the drain", func() error {
		_, err := c.Try("node", "drain", p.Name, "--wait")
		return err
	})
	c.successor(p).awaitValue(sqlCountSlots, "1")
}

func TestStandbyThatCannotServeDatabaseIsReported(t *testing.T) {
	c := startCluster(t, nil)
	c.Cairn("policy", "set", "balance=off")
	p := c.primary()
	standby, other := c.others(p)[0], c.others(p)[1]
	source := filepath.Join(p.exec("select setting from pg_config where name = 'PKGLIBDIR'"), "plpgsql.so")
	const library = "pg/0/data/own.so"
	for _, m := range c.machines {
		m.byHand("cp", source, m.Path(library))
	}
	oid := p.exec("create database shop", "select oid from pg_database where datname = 'shop'")
	shop, err := p.dialAs(superuser(), "shop")
	c.Must(err)
	_, err = query(shop, "create function f() returns language_handler as './own', 'plpgsql_call_handler' language c")
	c.Must(errors.Join(err, shop.Close(c.Context())))
	standby.awaitValue("select pg_last_wal_replay_lsn() >= '"+p.exec("select pg_current_wal_lsn()")+"'", "t")
	transfer := "shard transfer pg/0 --dry-run --to " + standby.Name

	version := standby.Path("pg/0/data/base/" + oid + "/PG_VERSION")
	c.Must(os.Rename(version, version+".away"))
	c.awaitRefusal(transfer, "database shop refuses logins")
	c.Must(os.Rename(version+".away", version))
	c.Must(os.Truncate(standby.Path(library), 0))
	c.awaitRefusal(transfer, "is damaged")
	standby.byHand("cp", source, standby.Path(library))
	standby.awaitFit()

	c.Must(os.Remove(standby.Path(library)))
	c.awaitProblem("pg/0 on "+standby.Name, "of database shop is not installed") // no hand-over has asked for a check
	c.wantSuccessor(p, other)
}

func TestLocaleThatAllMachinesLackPreventsNoHandOver(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	p.exec("create collation own (locale = 'C')", "create table sorted (v text collate own)",
		"update pg_collation set collcollate = 'xx_XX', collctype = 'xx_XX' where collname = 'own'")
	for _, m := range c.machines {
		c.Await("the fault of "+m.Name, func() error { return m.reports("xx_XX") })
	}
	c.Must(p.check("/primary"))
	c.transfer(c.others(p)[0])
}

func TestStandbyThatRefusesLoginsIsRestarted(t *testing.T) {
	c := startCluster(t, nil)
	standby := c.others(c.primary())[0]
	needProgram(t, "prlimit")
	standby.byHand("prlimit", "--nproc=1", fmt.Sprint("--pid=", standby.postmaster())) // it cannot fork any more
	standby.awaitLog(`reason="it refuses every login"`)
	standby.awaitValue("select count(*) from t", "0")
	c.healthy()
}
