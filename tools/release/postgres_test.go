package main

import (
	"fmt"
	"regexp"
	"runtime"
	"strings"
	"testing"
)

const (
	installPage   = "../../docs/how-to/install.md"
	packagePage   = "../../docs/reference/package.md"
	agentUnitFile = "/usr/lib/systemd/system/cairn-postgres.service"
	// psqlCommand runs a statement as a superuser who connects over the network.
	psqlCommand = "PGPASSWORD=superuser-password psql -h 127.0.0.1 -U postgres -Atc "
)

// TestPostgresFromPackage follows the page about the package with each version of PostgreSQL.
func TestPostgresFromPackage(t *testing.T) {
	t.Parallel()
	for _, major := range postgresVersions {
		t.Run(fmt.Sprint(major), func(t *testing.T) {
			binDir := findPostgres(major, runtime.GOARCH)
			if binDir == "" {
				t.Skipf("SKIPPED: run tools/install-postgres.sh %d", major)
			}
			m := newMachineWithoutSystemd(t)
			version := m.install(debManager, "current")
			m.configurePostgres()
			m.run("echo bin_dir: " + binDir + ` >>/etc/cairn/postgres.yaml
				echo bootstrap-expect: 1 >>/etc/cairn/node.yaml
				echo CAIRN_TOKEN=$(cairn token create --bootstrap) >>/etc/default/cairn`)
			m.startAgentUnit(agentUnitFile)
			stop := m.startUnit()
			m.retry("cairn shard-group create pg --storage postgres replicas=1")
			m.checkModule(fmt.Sprintf("/usr/lib/cairn/%s/cairn-postgres-%d.so", version, major))
			m.checkAttacks(version, false)
			m.checkLocalSession()
			stop()
			m.run("runuser -u cairn -- sh -c \"$(sed -n 's/^restart-command: //p' /etc/cairn/node.yaml)\"")
		})
	}
}

// configurePostgres runs the commands of that page that write the configuration files.
func (m *machine) configurePostgres() {
	m.run(`rm -f /usr/lib/postgresql/*/lib/cairn.so /opt/postgresql-*/lib/cairn.so
		cd /tmp
		echo agent-password >agent.password
		echo superuser-password >superuser.password
		` + strings.NewReplacer("db1", "127.0.0.1", "10.0.0.0",
		"127.0.0.0").Replace(guideBlock(m.t, packagePage, "With PostgreSQL")))
}

// guideBlock returns the first sh block below a heading of a page.
func guideBlock(t *testing.T, page, heading string) string {
	pattern := regexp.MustCompile("(?s)# " + heading + "\n.*?```sh\n(.*?)```")
	match := pattern.FindSubmatch(readFile(t, page))
	if match == nil {
		t.Fatalf("the guide has no commands below %q", heading)
	}
	return string(match[1])
}

// startAgentUnit is like startUnit, for an agent.
func (m *machine) startAgentUnit(path string) {
	m.run(m.expandUnit(path, "install -d -o $User /var/lib/$StateDirectory; $ExecStartPre"))
	start(m.t, m.shell(m.expandUnit(path,
		"exec chroot --userspec $User --groups $SupplementaryGroups / $ExecStart")))
}

// checkModule waits for the primary, and checks that it has loaded the module from a path that contains want.
func (m *machine) checkModule(want string) {
	m.t.Helper()
	m.retry(psqlCommand + "'select pg_current_wal_lsn()'")
	// pg_settings lists the parameter only if a library has defined it.
	const query = `"select current_setting('shared_preload_libraries') from pg_settings where name = 'cairn.shard'"`
	must(m.t, checkOutput(m.shell(psqlCommand+query), want))
}

// checkLocalSession checks that root gets a superuser's session, to which it gives none of its own secrets.
func (m *machine) checkLocalSession() {
	got := m.run(`CAIRN_TOKEN=secret cairn-postgres psql -At -c 'show is_superuser' \
		-c '\! echo $CAIRN_TOKEN$(whoami)'`)
	if want := "on\npostgres"; got != want {
		m.t.Errorf("cairn-postgres psql: got %q, want %q", got, want)
	}
}

// checkAttacks lets a PostgreSQL superuser attack the node. An attack must fail for the expected reason, unless it
// needs only the node's Unix user, and sameUser says that PostgreSQL runs as that user.
func (m *machine) checkAttacks(version string, sameUser bool) {
	m.t.Helper()
	node := m.awaitNode(version)
	read := func(path string) string { return "select length(pg_read_binary_file('" + path + "'))" }
	program := func(command string) string {
		return "create temp table result (line text); " +
			"copy result from program '(" + command + ") 2>&1 || echo refused'; table result"
	}
	for _, attack := range []struct {
		sql, refusal  string
		needsOnlyUser bool
	}{
		{"select pg_read_file('/var/lib/cairn/launch.json')", "Permission denied", true},
		{"select pg_ls_dir('/var/lib/cairn')", "Permission denied", true},
		{read("/proc/" + node + "/environ"), "could not open file", true},
		{program("cairn token create --host /var/lib/cairn"), "run the command as its user or as root", true},
		{program("kill -0 " + node), "not permitted", true},
		{program("cairn token create --host 127.0.0.1:7400"), "(?s)TLS.*refused", false},
		{program("printenv CAIRN_TOKEN"), "refused", false},
		{read("/etc/default/cairn"), "Permission denied", false},
		{program("touch /etc/cairn/postgres.yaml"), "Permission denied|Read-only", false},
		{program("touch /etc/cairn/node.yaml"), "Permission denied|Read-only", false},
	} {
		out := m.run(psqlCommand + `"` + attack.sql + `" 2>&1 || true`)
		refused := regexp.MustCompile(attack.refusal).MatchString(out)
		if want := !sameUser || !attack.needsOnlyUser; refused != want {
			m.t.Errorf("%s: got refused = %t, want %t:\n%s", attack.sql, refused, want, out)
		}
	}
}
