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
	network       string   // for boot: the path of a network namespace; empty: the machine has no network
	cgroup        string   // set by boot
}

func newMachine(t *testing.T) *machine { return newMachineIn(t, sandbox(t)) }

func newMachineIn(t *testing.T, dir string) *machine {
	m := &machine{t: t, root: dir + "/root", changes: dir + "/changes", enter: []string{"chroot", dir + "/root"}}
	for _, d := range []string{m.root, m.changes, dir + "/work"} {
		must(t, os.MkdirAll(d, 0o755))
	}
	layers := "lowerdir=/,upperdir=" + m.changes + ",workdir=" + dir + "/work"
	if _, err := output(exec.Command("mount", "-t", "overlay", "-o", layers, "overlay", m.root)); err != nil {
		t.Skipf("SKIPPED: cannot mount an overlay: %v", err)
	}
	if _, err := os.Stat("/var/lib/dpkg/info/cairn.list"); err == nil {
		t.Skip("SKIPPED: this machine has the package installed")
	}
	mount(t, m.root+"/mnt", "--bind", "-o", "ro", *releases)
	return m
}

// newMachineWithoutSystemd returns a machine with a private network, on which the test starts the unit.
func newMachineWithoutSystemd(t *testing.T) *machine {
	m := newMachine(t)
	mount(t, m.root+"/proc", "-t", "proc", "proc")
	mount(t, m.root+"/dev", "--bind", "/dev")
	mount(t, m.root+"/dev/shm", "-t", "tmpfs", "tmpfs")
	mount(t, m.root+"/run", "-t", "tmpfs", "tmpfs") // so that the scripts do not find a running systemd
	mount(t, m.root+"/tmp", "-t", "tmpfs", "tmpfs")
	network := m.root + "/run/network-namespace"
	must(t, os.WriteFile(network, nil, 0o600))
	run(t, exec.Command("unshare", "--net="+network, "ip", "link", "set", "lo", "up"))
	m.enter = []string{"nsenter", "--net=" + network, "chroot", m.root}
	return m
}

func (m *machine) shell(script string) *exec.Cmd {
	cmd := exec.Command(m.enter[0], m.enter[1:]...)
	cmd.Args, cmd.Env = append(cmd.Args, "sh", "-ec", script), []string{"PATH=/usr/sbin:/usr/bin:/usr/local/bin"}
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

// startUnit starts the installed unit as systemd would, apart from confining it, and waits until it reports readiness.
func (m *machine) startUnit() (stop func()) {
	t := m.t
	m.run("rm -f /run/notify")
	socket, err := net.ListenPacket("unixgram", m.root+"/run/notify")
	must(t, err)
	defer socket.Close()
	stop = start(t, m.shell(m.expandUnit(unitFile, `chmod 666 /run/notify
		install -d -o $User -m $StateDirectoryMode /var/lib/$StateDirectory
		set -a
		NOTIFY_SOCKET=/run/notify $Environment
		. $EnvironmentFile
		exec chroot --userspec $User / $ExecStart`)))

	must(t, socket.SetDeadline(time.Now().Add(waitTimeout)))
	message := make([]byte, 1024)
	n, _, err := socket.ReadFrom(message)
	must(t, err)
	if got := string(message[:n]); !strings.HasPrefix(got, "READY=1\n") {
		t.Fatalf("got notification %q, want READY=1", got)
	}
	return stop
}

// expandUnit replaces each $Key in a script by that setting of an installed unit.
func (m *machine) expandUnit(path, script string) string {
	unit := m.run("cat " + path)
	return os.Expand(script, func(key string) string {
		if match := regexp.MustCompile("(?m)^" + key + "=[-+]?(.*)").FindStringSubmatch(unit); match != nil {
			return match[1]
		}
		return ""
	})
}

// awaitNode waits until the node runs a version from /usr/lib/cairn and answers. It returns the node's process id.
func (m *machine) awaitNode(version string) (pid string) {
	m.t.Helper()
	return m.retry(fmt.Sprintf(`cairn status | grep -F ' %s ' >/dev/null
		pgrep --oldest --ns $$ --nslist net -f '^/usr/lib/cairn/%s/cairn start'`, version, regexp.QuoteMeta(version)))
}

// upgrade changes the version of the only node, and returns the id of the rollout, which lasts until it is cancelled.
func (m *machine) upgrade(version string) (operation string) {
	m.t.Helper()
	var started struct{ ID json.Number }
	reply := m.retry("cairn upgrade start " + version + " --force --settle 1ms --bake 1h --on-failure pause -o json")
	must(m.t, json.Unmarshal([]byte(reply), &started))
	m.awaitNode(version)
	return started.ID.String()
}
