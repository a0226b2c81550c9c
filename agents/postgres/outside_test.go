//go:build servers

package postgres_test

import (
	"fmt"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// These tests connect the primary to a server that Cairn does not manage.

// startOutsider starts such a server with an empty table t, which it publishes.
func (c *cluster) startOutsider() *machine {
	m := c.outsider("outsider", 98)
	data := filepath.Join(m.ownDir("."), "data")
	m.byHand("initdb", "-D", data, "--no-sync", "--auth=trust", "--encoding=UTF8")
	m.byHand("pg_ctl", "start", "-D", data, "-l", m.Path("log"), "-o",
		"-p 6432 -h "+m.IP+" -k "+m.Dir+" --wal_level=logical --wal_retrieve_retry_interval=200ms")
	m.exec("create table t (v text)", "create publication everything for table t")
	return m
}

// subscribe subscribes to the publication of another server, and waits until its first row has arrived.
func (m *machine) subscribe(publisher *machine, options string) {
	publisher.exec("insert into t values ('a')")
	m.exec("create subscription feed connection '" + publisher.address() + "' publication everything " + options)
	m.awaitValue("select srsubstate from pg_subscription_rel", "r")
}

func (m *machine) address() string {
	return fmt.Sprintf("host=%s port=%d user=%s dbname=postgres", m.IP, m.port, superuser())
}

//test:ci
//test:sanitizers
func TestSubscriptionLosesNoRowInFailover(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_receiver_status_interval"] = "1s" })
	old, publisher := c.primary(), c.startOutsider()
	old.subscribe(publisher, "with (disable_on_error)")
	c.awaitRows("a")
	old.stallReplication()
	lsn := publisher.exec("insert into t values ('b')", "select pg_current_wal_lsn()")
	c.Await("the worker to wait or to confirm", func() error {
		return rig.Contains(old.exec("select bool_or(wait_event = 'SyncRep') from pg_stat_activity")+
			publisher.exec("select bool_or(confirmed_flush_lsn >= '"+lsn+"') from pg_replication_slots"), "t")
	})
	old.Signal(rig.Agent, syscall.SIGSTOP) // it would kill the worker
	old.killPostmaster()                   // this ends the worker's wait
	publisher.awaitValue("select bool_or(active) from pg_replication_slots", "f")
	old.Kill()
	p := c.successor(old)
	publisher.exec("insert into t values ('c')")
	p.awaitValue("select max(v) from t", "c")
	if got := p.exec(sqlAllRows); got != "a,b,c" {
		t.Fatalf("got the rows %q, want a,b,c", got)
	}
	old.start()
	c.transfer(old)
	publisher.exec("insert into t values ('d')")
	c.awaitRows("a,b,c,d")
}

// Without standbys, only the lease stops the workers. The agent is paused too, so that it cannot stop the server.
//
//test:sanitizers
func TestPrimaryWithoutLeaseCommitsNothingOutside(t *testing.T) {
	c, m := startAlone(t, func(*machine) {})
	outsider := c.startOutsider()
	m.subscribe(outsider, "with (disable_on_error)")
	outsider.exec("create table remote (v text)")
	session := m.session()
	_, err := query(session, "create extension postgres_fdw",
		"create server s foreign data wrapper postgres_fdw options (host '"+outsider.IP+"', port '6432')",
		"create user mapping for current_user server s", "create foreign table remote (v text) server s",
		"begin", "insert into remote values ('refused')")
	c.Must(err)
	m.Signal(rig.Agent, syscall.SIGSTOP)
	c.Await("the end of the lease", func() error {
		_, err := m.query("select 1")
		return rig.Contains(fmt.Sprint(err), "57P03")
	})
	lsn := outsider.exec("insert into t values ('b')", "select pg_current_wal_lsn()")
	_, err = query(session, "commit")
	if got := outsider.exec("select count(*) from remote"); err == nil || got != "0" {
		t.Errorf("got error %v and %s rows on the foreign server, want an error and no row", err, got)
	}
	confirmed := "select confirmed_flush_lsn >= '" + lsn + "'"
	outsider.awaitValue(confirmed+" or not active from pg_replication_slots", "t")
	if outsider.exec(confirmed+" from pg_replication_slots") != "f" {
		t.Error("the subscription has confirmed a row without the lease")
	}
	m.Signal(rig.Agent, syscall.SIGCONT)
	m.awaitValue(sqlAllRows, "a,b")
}

//test:ci
//test:sanitizers
func TestLogicalConsumerGetsNoDiscardedCommit(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_level"] = "logical" })
	old, consumer := c.primary(), c.startOutsider()
	old.exec("create publication everything for table t")
	consumer.subscribe(old, "")
	for _, m := range c.others(old) {
		m.awaitValue("select string_agg(slot_name, ',') from pg_replication_slots", "feed")
	}
	c.healthy()
	old.Signal(rig.Agent, syscall.SIGSTOP) // the server keeps running throughout the failover
	old.stallReplication()
	// The agents' sessions need no lease, so this commit succeeds even if the machine is slow.
	old.byHand("psql", "host="+old.Path("pg")+" port=6432 dbname=postgres application_name=cairn-postgres",
		"-c", "set synchronous_commit = local; insert into t values ('tail')")
	old.StopNode(syscall.SIGKILL)
	p := c.successor(old)
	old.Kill()
	if got := consumer.exec(sqlAllRows); got != "a" {
		t.Fatalf("the consumer has the rows %q, want only a", got)
	}
	p.exec("insert into t values ('b')")
	consumer.exec("alter subscription feed connection '" + p.address() + "'")
	consumer.awaitValue(sqlAllRows, "a,b")
}

//test:sanitizers
func TestPollOfLogicalSlotWaitsForStandbys(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_level"] = "logical" })
	p := c.primary()
	const poll = "select string_agg(substring(data from '''(.*)'''), ',') " +
		"from pg_logical_slot_get_changes('consumer', null, null)"
	p.exec("select pg_create_logical_replication_slot('consumer', 'test_decoding')")
	for _, m := range c.others(p) { // a standby restarts to get the slot
		m.awaitValue("select string_agg(slot_name, ',') from pg_replication_slots", "consumer")
	}
	c.healthy().exec("insert into t values ('a')")
	consumer := p.session()
	if got, err := query(consumer, poll); err != nil || got != "a" {
		t.Fatalf("first poll: got %q and error %v, want a", got, err)
	}
	p.exec("insert into t values ('b')")
	p.diverge()
	got, err := query(consumer, "set statement_timeout = '1s'", poll)
	if err := rig.Contains(fmt.Sprint(err), "statement timeout"); err != nil {
		t.Fatalf("the poll returned %q, although no standby has the last commit: %v", got, err)
	}
	p.SignalMatching("walsender cairn", syscall.SIGCONT)
	p.awaitValue("select active from pg_replication_slots where slot_name = 'consumer'", "f")
	if got := p.exec(poll); got != "b,tail" {
		t.Errorf("poll after the standbys have answered: got %q, want b,tail", got)
	}
}

func TestTestRestoreLeavesPublisherAlone(t *testing.T) {
	c, original := startAlone(t, withRepository)
	publisher := c.startOutsider()
	original.subscribe(publisher, "")
	original.backUp()
	original.Kill()
	publisher.exec("insert into t values ('b')")

	trial := newCluster(t, 1)
	m := trial.machines[0]
	m.config["restore_from"] = c.backupSection()
	m.start()
	trial.create("replicas=1")
	trial.restore("--latest")
	original.start()
	original.awaitValue(sqlAllRows, "a,b")
	m.awaitValue(sqlAllRows, "a")
}
