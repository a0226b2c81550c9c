package main

import (
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"
)

const unitFile = "/usr/lib/systemd/system/cairn.service"

// machine is a copy of this machine's root file system, whose changes are in memory. The releases are in its /mnt.
type machine struct {
	t             *testing.T
	root, changes string
	enter         []string // runs a command in the machine
}

func newMachine(t *testing.T) *machine {
	dir := sandbox(t)
	m := &machine{t: t, root: dir + "/root", changes: dir + "/changes", enter: []string{"chroot", dir + "/root"}}
	for _, d := range []string{m.root, m.changes, dir + "/work"} {
		must(t, os.Mkdir(d, 0o755))
	}
	if _, err := output(exec.Command("mount", "-t", "overlay", "-o", "lowerdir=/,upperdir="+m.changes+",workdir="+dir+"/work", "overlay", m.root)); err != nil {
		t.Skipf("SKIPPED: cannot mount an overlay: %v", err)
	}
	if _, err := os.Stat("/var/lib/dpkg/info/cairn.list"); err == nil {
		t.Skip("SKIPPED: this machine has the package installed")
	}
	mount(t, m.root+"/mnt", "--bind", "-o", "ro", *releases)
	return m
}

func (m *machine) shell(script string) *exec.Cmd {
	cmd := exec.Command(m.enter[0], m.enter[1:]...)
	cmd.Args, cmd.Env = append(cmd.Args, "sh", "-ec", script), []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	return cmd
}

func (m *machine) run(script string) string {
	m.t.Helper()
	return run(m.t, m.shell(script))
}

// retry is like run, for commands that need a node that may still be starting.
func (m *machine) retry(script string) (out string) {
	m.t.Helper()
	await(m.t, func() (err error) { out, err = output(m.shell(script)); return err })
	return strings.TrimSpace(out)
}

// dpkg runs dpkg without the index of man pages, which is slow, and without the exclusions of a minimal system.
func (m *machine) dpkg(args string) string {
	m.t.Helper()
	return m.run("dpkg --no-triggers --path-include='*' " + args)
}

// startUnit does what systemd does to start the installed unit, apart from confining it, and returns the first notification.
func (m *machine) startUnit() (notification string, stop func()) {
	t, unit := m.t, m.run("cat "+unitFile)
	setting := func(key string) string {
		return regexp.MustCompile("(?m)^" + key + "=(.*)").FindStringSubmatch(unit)[1]
	}
	socket, err := net.ListenPacket("unixgram", "@notify")
	must(t, err)
	defer socket.Close()
	m.run("install -d -o " + setting("User") + " -m " + setting("StateDirectoryMode") + " /var/lib/" + setting("StateDirectory"))
	stop = start(t, m.shell("set -a; NOTIFY_SOCKET=@notify; . "+setting("EnvironmentFile")+"; exec chroot --userspec "+setting("User")+" / "+setting("ExecStart")))
	must(t, socket.SetDeadline(time.Now().Add(patience)))
	message := make([]byte, 1024)
	n, _, err := socket.ReadFrom(message)
	must(t, err)
	return string(message[:n]), stop
}

// node returns the process id of the node, once it runs the kept binary of a version and answers.
func (m *machine) node(version string) (pid string) {
	m.t.Helper()
	return m.retry(fmt.Sprintf(`cairn status | grep -F ' %s ' >/dev/null; pgrep --oldest --ns $$ --nslist pid -f '^/usr/lib/cairn/%s/cairn start'`,
		version, regexp.QuoteMeta(version)))
}

// upgrade changes the version of the only node, and returns the id of the rollout, which lasts until it is cancelled.
func (m *machine) upgrade(version string) (operation string) {
	m.t.Helper()
	var started struct{ ID json.Number }
	must(m.t, json.Unmarshal([]byte(m.retry("cairn upgrade start "+version+" --force --settle 1ms --bake 1h --on-failure pause -o json")), &started))
	m.node(version)
	return started.ID.String()
}

func TestDebianPackage(t *testing.T) {
	m := newMachine(t)
	mount(t, m.root+"/proc", "-t", "proc", "proc")
	mount(t, m.root+"/dev", "--bind", "/dev")
	mount(t, m.root+"/run", "-t", "tmpfs", "tmpfs") // so that the scripts do not find a running systemd
	mount(t, m.root+"/tmp", "-t", "tmpfs", "tmpfs")
	m.run("ip link set lo up")
	_, current := artifact(t, "current", "deb")
	_, next := artifact(t, "next", "deb")

	m.dpkg("--install /mnt/current/*.deb")
	// Both report some problems without failing. Those of the machine's other units do not matter.
	if got := m.run("dpkg --verify cairn; systemd-analyze verify --man=no --recursive-errors=no " + unitFile + " 2>&1 || echo failed"); got != "" {
		t.Errorf("the installed files have problems:\n%s", got)
	}
	t.Log(m.run("report=$(systemd-analyze security --offline=yes --threshold=25 " + unitFile + "); echo \"$report\" | tail -1"))
	must(t, prints(m.shell("zcat /usr/share/man/man1/cairn-node-safe-to-stop.1.gz"), `\fB\-\-hold DURATION\fR`))
	must(t, prints(m.shell("bash -c '. /usr/share/bash-completion/completions/cairn; complete -p cairn'"), "__start_cairn"))
	must(t, prints(m.shell("stat -c '%a %U' /etc/default/cairn"), "600 root"))

	m.run(`echo 'CAIRN_FLAGS="--secure --bootstrap-expect 1"' >>/etc/default/cairn`)
	notification, stop := m.startUnit()
	if !strings.HasPrefix(notification, "READY=1\n") {
		t.Fatalf("got notification %q, want READY=1", notification)
	}
	pid := m.node(current)

	m.dpkg("--install /mnt/next/*.deb")
	must(t, prints(m.shell("cairn version"), "cairn "+next))
	if got := m.node(current); got != pid {
		t.Errorf("after the upgrade of the package, the node is process %s, want %s", got, pid)
	}
	stop()
	_, stop = m.startUnit()
	m.node(current) // a reboot does not upgrade the node either
	m.retry("cairn op cancel " + m.upgrade(next))
	m.node(current)
	stop()

	m.dpkg("--purge cairn")
	must(t, prints(m.shell("ls /var/lib/cairn"), "launch.json"))
	if got := run(t, exec.Command("find", m.changes, "-name", "*cairn*", "-prune", "-printf", "/%P\n")); got != "/var/lib/cairn" {
		t.Errorf("the purged package has left:\n%s\nwant only the store", got)
	}
}
