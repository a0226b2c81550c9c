package main

import (
	"os"
	"os/exec"
	"testing"
)

const (
	// dpkgCommand skips the index of man pages, which is slow, and overrides the host's settings that would exclude
	// files or answer questions about configuration files.
	dpkgCommand = "dpkg --no-triggers --path-include='*' --refuse-confold,confnew,confdef "
	// rpmCommand ignores dependencies, because rpm does not know the packages of the Debian system that runs the test.
	rpmCommand = "rpm --dbpath /var/lib/rpm --nodeps "
)

// packageManager holds the shell commands that handle one format of package.
type packageManager struct {
	format, install, verify, purge string
	leftovers                      string // the paths that remain after purge, one on each line
}

var (
	debManager = packageManager{
		format:    "deb",
		install:   dpkgCommand + "--install",
		verify:    dpkgCommand + "--verify cairn",
		purge:     dpkgCommand + "--purge cairn",
		leftovers: "/var/lib/cairn",
	}
	rpmManager = packageManager{
		format:    "rpm",
		install:   rpmCommand + "--upgrade",
		verify:    rpmCommand + "--verify cairn",
		purge:     rpmCommand + "--erase cairn",
		leftovers: "/etc/cairn\n/etc/default/cairn.rpmsave\n/var/lib/cairn", // rpm saves edited configuration files
	}
)

func TestDebianPackage(t *testing.T) { testPackage(t, debManager) }

func TestRPMPackage(t *testing.T) { testPackage(t, rpmManager) }

// testPackage installs a package, runs a node, upgrades both, rolls the node back, and removes the package.
func testPackage(t *testing.T, manager packageManager) {
	m := newMachineWithoutSystemd(t)
	current := m.install(manager, "current")
	checkInstalledFiles(t, m, manager)

	m.run(`printf 'name: from-file\nbootstrap-expect: 1\n' >>/etc/cairn/node.yaml
		echo CAIRN_TOKEN=$(cairn token create --bootstrap) >>/etc/default/cairn
		echo CAIRN_FLAGS=--secure >>/etc/default/cairn`)
	stop := m.startUnit()
	pid := m.awaitNode(current)
	m.retry("cairn status | grep from-file")

	next := m.install(manager, "next")
	must(t, checkOutput(m.shell("cairn version"), "cairn "+next))
	m.run("grep from-file /etc/cairn/node.yaml; grep ^CAIRN_TOKEN /etc/default/cairn")
	if got := m.awaitNode(current); got != pid {
		t.Errorf("after the upgrade of the package, the node is process %s, want %s", got, pid)
	}
	stop()
	stop = m.startUnit()
	m.awaitNode(current) // a reboot does not upgrade the node either
	m.retry("cairn op cancel " + m.upgrade(next))
	m.awaitNode(current)
	stop()

	m.run(manager.purge)
	must(t, checkOutput(m.shell("ls /var/lib/cairn"), "launch.json"))
	find := exec.Command("sh", "-c", `find "$0" -name '*cairn*' -prune -printf '/%P\n' | sort`, m.changes)
	if got := run(t, find); got != manager.leftovers {
		t.Errorf("the purged package has left:\n%s\nwant:\n%s", got, manager.leftovers)
	}
}

// TestUpgradeKeepsOldConfiguration upgrades a machine that was configured for the package of the last release. dpkg has
// no terminal here, so it fails if it has a question about a configuration file.
func TestUpgradeKeepsOldConfiguration(t *testing.T) {
	m := newMachineWithoutSystemd(t)
	if _, err := os.Stat(*releases + "/last"); err != nil {
		t.Skip("SKIPPED: this copy of the repository lacks the last release: run git fetch --unshallow")
	}
	last := m.install(debManager, "last")
	m.run(`echo 'CAIRN_FLAGS="--advertise 127.0.0.1:7411 --bootstrap-expect 1"' >>/etc/default/cairn
		echo CAIRN_TOKEN=$(cairn token create --bootstrap) >>/etc/default/cairn`)
	stop := m.startUnit()
	m.awaitNode(last)

	next := m.install(debManager, "next") // right after a release, current has the same version as last
	stop()
	stop = m.startUnit()
	m.awaitNode(last) // the new unit and the new launcher run the old binary
	m.upgrade(next)
	stop()
	stop = m.startUnit()
	m.awaitNode(next)
	m.retry("cairn status | grep -F 127.0.0.1:7411")
	stop()
}

// install installs the package of a release, and returns its version.
func (m *machine) install(manager packageManager, release string) (version string) {
	m.t.Helper()
	m.run(manager.install + " /mnt/" + release + "/cairn_*." + manager.format)
	_, version = artifact(m.t, release, manager.format)
	return version
}

func checkInstalledFiles(t *testing.T, m *machine, manager packageManager) {
	// Both commands report some problems without failing. Problems of the machine's other units do not matter.
	verifyUnit := "systemd-analyze verify --man=no --recursive-errors=no " + unitFile + " " + agentUnitFile +
		" " + valkeyUnitFile + " 2>&1 || echo failed"
	if got := m.run(manager.verify + "; " + verifyUnit); got != "" {
		t.Errorf("the installed files have problems:\n%s", got)
	}
	m.run("systemd-analyze security --offline=yes --threshold=25 " + unitFile)
	for _, c := range []struct{ script, want string }{
		{"zcat /usr/share/man/man1/cairn-node-safe-to-stop.1.gz", `\fB\-\-hold DURATION\fR`},
		{"bash -c '. /usr/share/bash-completion/completions/cairn; complete -p cairn'", "__start_cairn"},
		{"zcat /usr/share/man/man1/cairn-valkey-cli.1.gz", `valkey\-cli`},
		{"bash -c '. /usr/share/bash-completion/completions/cairn-valkey; complete -p'", "__start_cairn-valkey"},
		{"stat -c '%a %U' /usr/lib/cairn/cairn-valkey.so", "755 root"},
		{"stat -c '%a %U' /etc/default/cairn", "600 root"},
		{"stat -c '%a %U' /etc/cairn/node.yaml", "644 root"},
	} {
		must(t, checkOutput(m.shell(c.script), c.want))
	}
}
