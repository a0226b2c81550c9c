//go:build servers

package postgres_test

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// newTwoClusters returns two clusters with TLS whose machines have not started. Each machine has a network namespace,
// because all connections over the loopback interface have the same source address.
func newTwoClusters(t *testing.T) (first, second *cluster) {
	first, second = newCluster(t, 3), newCluster(t, 3)
	both := *second
	both.machines = slices.Concat(first.machines, second.machines)
	both.newLAN()
	for _, m := range both.machines {
		m.cluster.Secure, m.cluster.tls, m.Flags = true, "on", nil
		delete(m.config, "virtual_ips")
	}
	return first, second
}

// This test follows "Admit a second cluster" in docs/how-to/postgres/tls.md. As after cairn setup, the first cluster
// starts without a password.
func TestSecondClusterFollowsWithTLS(t *testing.T) {
	t.Parallel()
	first, second := newTwoClusters(t)
	for _, m := range first.machines {
		delete(m.config, "password_file")
		m.start()
	}
	first.create()
	first.Cairn("policy", "set", "balance=off")
	first.healthy().exec("create table t (v text)", "insert into t values ('1')")
	for _, m := range first.machines {
		m.config["password_file"], m.config["followers"] = "password", second.machines[0].IP+"/30"
		m.stopNodeAndAgent()
		m.start()
		first.healthy()
	}
	old := first.others(first.primary())[0]
	first.transfer(old)

	trust := func(c *cluster) {
		for _, m := range second.machines {
			m.Write("upstream.crt", c.Cairn("ca", "export", "--group", "pg"))
		}
	}
	trust(first)
	for _, m := range second.machines {
		m.config["upstream_ca_file"] = "upstream.crt"
		m.start()
	}
	second.create("--follow", old.IP+":6432")
	const followers = ` from pg_stat_replication join pg_stat_ssl using (pid)
		where ssl and client_dn is null and application_name !~ 'copy' and state = 'streaming'`
	old.awaitValue("select count(*)"+followers, "3")
	old.awaitValue(sqlStandbysWithCertificate, "2")

	// A primary that the copies cannot verify is still running.
	trust(second)
	old.exec("select pg_terminate_backend(pid, 10000)"+followers, "insert into t values ('2')")
	for _, m := range second.machines {
		second.Await("a refused certificate on "+m.Name, func() error {
			return rig.Contains(m.Read("pg/agent.log"), "unknown authority")
		})
	}
	second.wantRefusal("shard promote pg/0 --accept-data-loss --dry-run", "still answers")
	trust(first)
	old.awaitValue("select count(*)"+followers, "3")

	first.Cairn("shard", "pause", "pg/0")
	first.AwaitOutput("shard show pg/0", "paused")
	old.byHand("pg_ctl", "stop", "-D", old.Path("pg/0/data"))
	second.AwaitOutput("shard promote pg/0 --dry-run", "it has all writes")
	for _, m := range first.machines {
		m.Kill()
	}
	second.Cairn("shard", "promote", "pg/0", "--wait")
	second.primary().exec("insert into t values ('3')")
	second.awaitRows("1,2,3")
	second.awaitLoginsByCertificate()
	for _, m := range second.machines {
		m.Write("ca.crt", second.Cairn("ca", "export", "--group", "pg"))
		m.handshake()
	}
}
