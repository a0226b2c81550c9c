package main

import (
	"fmt"
	"strings"
	"testing"
)

// database is what the tests of small clusters need to know about PostgreSQL or Valkey.
type database struct {
	name, title, group string
	// prepare runs on a new machine, before the package is installed.
	prepare string
	// client returns the start of a command that connects to the virtual address, as the application.
	client func(password string) string
	// These are arguments of the client. create prepares the table for add, which has a %s for a number, and list
	// prints all numbers.
	create, add, list string
	// listLocally prints the numbers that the server of a machine has.
	listLocally string
	// localLogins print "admin" for a local administrator.
	localLogins []string
	// restartSetting changes a parameter that needs a restart to 17, and showSetting prints its value.
	restartSetting, showSetting string
}

var postgres = database{
	name:  "postgres",
	title: "PostgreSQL",
	group: "pg",
	prepare: `rm -f /usr/lib/postgresql/*/lib/cairn.so
		pg_lsclusters --no-header | while read version name rest; do pg_dropcluster $version $name; done
		pg_createcluster --start $(ls /usr/lib/postgresql | tail -1) main -- --no-sync`,
	client: func(password string) string {
		return "psql 'postgresql://shop:" + password + "@10.0.0.100/shop" +
			"?sslmode=verify-full&sslrootcert=/etc/cairn/pg-ca.crt&connect_timeout=2' -qAtc "
	},
	create: "'create table numbers (n int)'",
	add:    `"insert into numbers values (%s)"`,
	list:   "'table numbers'",

	listLocally: "cairn-postgres psql -- shop -Atc 'table numbers'",
	localLogins: []string{
		`runuser -u postgres -- psql -Atc "select 'admin' from pg_settings where name = 'cairn.shard'"`,
		`cairn-postgres psql -c "select 'admin' from pg_authid"`,
		`cairn-postgres psql shop -Atc "select 'admin' where current_database() = 'shop'"`,
	},
	restartSetting: "max_worker_processes: 17",
	showSetting:    "cairn-postgres psql -- -Atc 'show max_worker_processes'",
}

var valkey = database{
	name:    "valkey",
	title:   "Valkey",
	group:   "valkey",
	prepare: "true",
	client:  func(password string) string { return "timeout 2 env " + valkeyCLI("10.0.0.100", password) },
	create:  "ping",
	add:     "sadd numbers %s",
	list:    "smembers numbers",

	listLocally: "cairn-valkey cli -- smembers numbers",
	localLogins: []string{
		"cairn-valkey cli acl whoami | sed s/^cairn$/admin/",
		"cairn-valkey cli -r 1 echo admin",
	},
	restartSetting: "databases: 17",
	showSetting:    "cairn-valkey cli -- config get databases",
}

// forEachDatabase runs a test with a new network, for PostgreSQL and for Valkey.
func forEachDatabase(t *testing.T, bridge string, test func(*lan, database)) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	}
	t.Parallel()
	for i, db := range []database{postgres, valkey} {
		t.Run(db.name, func(t *testing.T) {
			if db.name == valkey.name {
				skipWithoutValkey(t)
			}
			test(newLAN(t, fmt.Sprint(bridge, i)), db)
		})
	}
}

// bootWith boots one more machine, and installs the package.
func (l *lan) bootWith(db database) *machine {
	m := l.boot()
	m.run(db.prepare)
	m.install(debManager, "current")
	return m
}

// setupCommand returns a command that sets the database up on three machines.
func (db database) setupCommand() string {
	flag := map[string]string{postgres.name: "--database", valkey.name: "--user"}[db.name]
	return "cairn setup " + db.name + " " + flag + " shop --virtual-ip 10.0.0.100 --yes"
}

// connect returns the start of a command that runs the application's client, and creates its table.
func (db database) connect(first *machine) (client string) {
	client = db.client(first.run("sed -n 's/^password: //p' /etc/cairn/recovery.txt"))
	first.retry(client + db.create)
	return client
}

// runLogged runs a command that may wait for the cluster, and logs all that it prints.
func (m *machine) runLogged(script string) string {
	m.t.Helper()
	out, err := m.shell(fmt.Sprintf("timeout %.0f sh -ec '%s'",
		waitTimeout.Seconds(), strings.ReplaceAll(script, "'", `'\''`))).CombinedOutput()
	m.t.Logf("%s\n%s", script, out)
	must(m.t, err)
	return string(out)
}

// wantOutput runs a script, and reports an error unless it succeeds and prints all the texts.
func (m *machine) wantOutput(script string, texts ...string) {
	m.t.Helper()
	out, err := m.shell(script).CombinedOutput()
	for _, text := range texts {
		if err != nil || !strings.Contains(string(out), text) {
			m.t.Errorf("%s: got %v and this output, want %q in it:\n%s", script, err, text, out)
		}
	}
}

// TestClusterGrowsFromOneMachine starts as an operator would who has only one machine, and then adds two more.
func TestClusterGrowsFromOneMachine(t *testing.T) {
	forEachDatabase(t, "grow", func(l *lan, db database) {
		first := l.bootWith(db)
		first.wantOutput(db.setupCommand()+" --no-wait", "On 2 more machines", "--replicas 1")
		setup := db.setupCommand() + " --replicas 1"
		first.runLogged(setup)
		client := db.connect(first)
		add := func(m *machine, n string) { m.retry(client + fmt.Sprintf(db.add, n)) }
		add(first, "1")
		for _, login := range db.localLogins {
			first.wantOutput("cd /; "+login, "admin")
		}
		first.wantOutput("cairn status --wait --timeout 1m", "1 working copy; would not survive the loss of a node")

		// No other copy can take over, so the only one has to restart.
		first.runLogged(fmt.Sprintf("echo '{version: 1, groups: {%s: {settings: {parameters: {%s}}}}}' | "+
			"cairn apply -f - --settle 1s --bake 3s", db.group, db.restartSetting))
		first.wantOutput(db.showSetting, "17")

		second := l.bootWith(db)
		second.runLogged(first.run("cairn setup --print-join") + " --yes")
		first.wantOutput("cairn shard show "+db.group+"/0", "observer")
		first.wantOutput("cairn status --wait --timeout 1m", "1 working copy; would not survive the loss of a node")
		second.wantOutput("cd /; "+db.localLogins[1], "admin")

		// The second machine must not make the database less available, even across a restart of the first.
		second.run("ip link set eth0 down")
		first.run("systemctl restart cairn-" + db.name + " cairn")
		add(first, "2")
		second.run("ip link set eth0 up")
		first.runLogged("cairn status --wait")

		third := l.bootWith(db)
		join := first.retry("cairn setup --print-join") + " --yes"
		third.runLogged(join)
		third.wantOutput("cairn status --check", "3 working copies; survives the loss of any node")
		third.wantOutput(join+" -o json", `"changed": false`)
		first.wantOutput(setup, "3 copies are in sync")
		plan := first.run("cairn apply -f /etc/cairn/cluster.yaml --dry-run 2>&1 || [ $? = 3 ]")
		if strings.Contains(plan, "policy") {
			l.t.Errorf("the declaration would undo the growth:\n%s", plan)
		}
		first.retry("cairn status | grep 'No problems found'")

		primary, other := primaryOf([]*machine{first, second, third}), third
		if primary == other {
			other = second
		}
		primary.powerOff()
		add(other, "3")
		other.wantOutput(client+db.list+" | sort -u | xargs", "1 2 3")
	})
}
