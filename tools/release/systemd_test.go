package main

import (
	"flag"
	"os"
	"os/exec"
	"strings"
	"testing"
)

var withSystemd = flag.Bool("systemd", false, "also boot systemd in a container (needs systemd-nspawn and PostgreSQL)")

// boot runs systemd in the machine, in a new control group, with no more than its basic services.
func (m *machine) boot() {
	t := m.t
	cgroups := run(t, exec.Command("findmnt", "--first-only", "--noheadings", "--types=cgroup2", "--output=TARGET"))
	group, err := os.MkdirTemp(cgroups, "cairn-test-")
	must(t, err)
	m.cgroup = group
	network := "--private-network"
	if m.network != "" {
		network = "--capability=CAP_NET_ADMIN --network-namespace-path=" + m.network
	}
	t.Cleanup(func() {
		m.cgroup = group // the machine may have booted again
		m.powerOff()
		await(t, func() error { return checkOutput(exec.Command("find", group, "-type", "d", "-delete"), "") })
	})
	nspawn := exec.Command("sh", "-ec", `echo $$ >$0/cgroup.procs
		exec unshare --cgroup --pid --fork --mount-proc sh -ec 'mount --bind $0 /sys/fs/cgroup
			mount -t tmpfs tmpfs /run
			exec systemd-nspawn --directory $1 --register=no --keep-unit --link-journal=no $2 \
				--boot systemd.unit=basic.target' $0 $1 "$2"`, group, m.root, network)
	start(t, nspawn)
	await(t, func() error {
		pid, err := os.ReadFile(group + "/payload/init.scope/cgroup.procs")
		if err != nil {
			return err
		}
		m.enter = []string{"nsenter", "--all", "--target", strings.TrimSpace(string(pid))}
		return checkOutput(m.shell("systemctl is-active basic.target"), "active")
	})
	t.Cleanup(func() {
		if t.Failed() && m.enter != nil {
			t.Log(m.run("cat /root/err || true; journalctl --unit 'cairn*' --unit database || true; " +
				"cat /var/lib/cairn-postgres/agent.log || true"))
		}
	})
}

// powerOff kills all processes of a machine that has booted.
func (m *machine) powerOff() {
	m.enter = nil
	must(m.t, os.WriteFile(m.cgroup+"/cgroup.kill", []byte("1"), 0))
}

func (m *machine) awaitProperty(want string) {
	m.t.Helper()
	name, _, _ := strings.Cut(want, "=")
	await(m.t, func() error { return checkOutput(m.shell("systemctl show cairn --property "+name), want) })
}

func TestUnderSystemd(t *testing.T) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	}
	m := newMachine(t)
	m.boot()
	current := m.install(debManager, "current")
	m.awaitProperty("ActiveState=inactive")

	// A node without a cluster does not block its start indefinitely.
	m.run("echo CAIRN_FLAGS=--secure >/etc/default/cairn; systemctl enable --now cairn")
	m.awaitProperty("StatusText=waiting for the cluster")
	m.run("cairn init")
	m.awaitProperty("StatusText=version " + current + " serves")

	m.run("kill -9 " + m.awaitNode(current))
	m.awaitProperty("NRestarts=1")
	m.awaitNode(current)

	// A store that the node cannot open is a permanent problem.
	m.run("systemctl stop cairn; chmod -R a-w /var/lib/cairn/*; ! systemctl start cairn")
	m.awaitProperty("ExecMainStatus=10")
	m.awaitProperty("SubState=failed")
	m.run("chmod -R u+w /var/lib/cairn")

	// At first, a drop-in runs the node as postgres, and the node starts the agent.
	m.configurePostgres()
	m.run(`mkdir /etc/systemd/system/cairn.service.d
		chmod 644 /etc/cairn/postgres.yaml
		printf '[Service]\nUser=postgres\nStateDirectory=cairn-postgres\nMemoryDenyWriteExecute=no\n' \
			>/etc/systemd/system/cairn.service.d/postgres.conf
		echo CAIRN_TOKEN=$(cairn token create --bootstrap) >>/etc/default/cairn
		systemctl daemon-reload
		systemctl start cairn
		cairn shard-group create pg --storage postgres replicas=1 --wait`)
	m.checkModule("/usr/lib/cairn/" + current + "/")
	m.checkAttacks(current, true)
	if got := m.run("grep -c NOTIFY_SOCKET /proc/$(" + findAgent + ")/environ || true"); got != "0" {
		t.Error("the agent has inherited the node's socket for notifications")
	}
	m.restartNodeAlone()
	m.run("cairn-postgres reload /etc/cairn/postgres.yaml") // the agent needs its /tmp for that

	m.run(`systemctl stop cairn
		cairn-postgres stop /etc/cairn/postgres.yaml
		rm /etc/systemd/system/cairn.service.d/postgres.conf
		systemctl daemon-reload
		systemctl enable --now cairn-postgres cairn`)
	m.checkModule("/usr/lib/cairn/" + current + "/")
	m.checkAttacks(current, false)
	m.restartNodeAlone()

	// The unit's other processes outlive a crash of the agent. The next agent would keep a standby, but this machine
	// has only a primary, so another process stands in.
	m.run(psqlCommand + `"copy (select where false) to program 'setsid -f sleep infinity'"`)
	m.run("kill -9 $(" + findAgent + ")")
	m.retry(findAgent + " && systemctl show cairn-postgres --property NRestarts | grep =1")
	m.checkModule("cairn")
	m.run("pgrep -u postgres -x sleep")

	m.checkVirtualIP()

	// The agent and its module change their version with the node, and not with the package.
	node := m.awaitNode(current)
	next := m.install(debManager, "next")
	if got := m.awaitNode(current); got != node {
		t.Errorf("after the upgrade of the package, the node is process %s, want %s", got, node)
	}
	m.run("systemctl restart cairn-postgres")
	m.checkModule("/usr/lib/cairn/" + current + "/")
	operation := m.upgrade(next)
	m.awaitProperty("StatusText=version " + next + " serves")
	m.checkModule("/usr/lib/cairn/" + next + "/")
	m.retry("cairn op cancel " + operation)
	m.awaitNode(current)
	m.checkModule("/usr/lib/cairn/" + current + "/")
	t.Log(m.run("systemctl status cairn cairn-postgres --lines 0"))

	m.run(dpkgCommand + "--remove cairn")
	m.awaitProperty("ActiveState=inactive")
	m.run(findAgent)
}

const findAgent = "pgrep -f '^[^ ]*/cairn-postgres run'"

// checkVirtualIP checks that the drop-in lets the confined agent hold an address, and gives PostgreSQL nothing.
func (m *machine) checkVirtualIP() {
	m.run(`ip link add name lan up type bridge
		ip address add 192.0.2.1/24 dev lan
		echo 'virtual_ips: {0: [192.0.2.100]}' >>/etc/cairn/postgres.yaml
		install -D -m 644 -t /etc/systemd/system/cairn-postgres.service.d /usr/share/cairn/virtual-ip.conf
		systemctl daemon-reload
		systemctl restart cairn-postgres`)
	m.retry("pg_isready --host 192.0.2.100")
	status := m.shell(psqlCommand + `"select pg_read_file('/proc/self/status')"`)
	must(m.t, checkOutput(status, "CapPrm:\t0000000000000000"))
}

// restartNodeAlone restarts the node's unit, and checks that the agent keeps running.
func (m *machine) restartNodeAlone() {
	m.t.Helper()
	agent := m.run(findAgent)
	if got := m.run("systemctl restart cairn; " + findAgent); got != agent {
		m.t.Errorf("after a restart of the node, the agent is process %s, want %s", got, agent)
	}
	m.checkModule("cairn")
}
