package main

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
)

const (
	valkeyUnitFile   = "/usr/lib/systemd/system/cairn-valkey.service"
	valkeyDir        = "/opt/valkey/bin"
	findValkeyAgent  = "pgrep -f '^[^ ]*/cairn-valkey run'"
	findValkeyServer = "pgrep -f '^[^ ]*/valkey-server .*:6379'"
)

func skipWithoutValkey(t *testing.T) {
	if _, err := os.Stat(valkeyDir); err != nil {
		t.Skip("SKIPPED: run tools/install-valkey.sh")
	}
}

// valkeyCLI returns the start of a command that uses TLS, and logs in as the user shop.
func valkeyCLI(host, password string) string {
	return "REDISCLI_AUTH=" + password + " " + valkeyDir + "/valkey-cli -e --tls --cacert /etc/cairn/valkey-ca.crt" +
		" --user shop -h " + host + " "
}

// verifyName returns a command that fails unless a server's certificate has its host, which valkey-cli does not check.
func verifyName(rootsFile, address string) string {
	host, _, _ := strings.Cut(address, ":")
	kind := "hostname"
	if net.ParseIP(host) != nil {
		kind = "ip"
	}
	return fmt.Sprintf("openssl s_client -verify_return_error -CAfile %s -verify_%s %s -connect %s </dev/null",
		rootsFile, kind, host, address)
}

// TestValkeyFromPackage follows the page about the package, and applies the settings of Valkey's reference.
func TestValkeyFromPackage(t *testing.T) {
	skipWithoutValkey(t)
	m := newMachineWithoutSystemd(t)
	version := m.install(debManager, "current")
	m.run(strings.ReplaceAll(guideBlock(t, packagePage, "With Valkey"), "db1", "127.0.0.1"))
	m.run(`echo bootstrap-expect: 1 >>/etc/cairn/node.yaml
		echo CAIRN_TOKEN=$(cairn token create --bootstrap) >>/etc/default/cairn`)
	m.startAgentUnit(valkeyUnitFile)
	m.retry("test -S /var/lib/cairn-valkey/agent.sock")
	stop := m.startUnit()
	m.retry("for name in agents shop reports; do echo $name-password | cairn secret set valkey/$name; done")
	m.run(`cat >/tmp/cluster.yaml <<'END'
version: 1
groups:
  valkey:
    storage: valkey
    policy: {replicas: 1}
    settings:
      tls: on
      agent_password: ${secret:agents}
      parameters: {maxmemory: 64mb, appendonly: yes}
      users:
        shop: {password: "${secret:shop}"}
        reports: {password: "${secret:reports}", rules: "~orders:* +@read +@connection"}
END
		timeout 170 cairn apply -f /tmp/cluster.yaml
		cp /var/lib/cairn-valkey/ca.pem /etc/cairn/valkey-ca.crt`)

	shop := valkeyCLI("127.0.0.1", "shop-password")
	reports := strings.ReplaceAll(shop, "shop", "reports")
	for _, c := range []struct{ script, want string }{
		{shop + "set orders:1 paid", "OK"},
		{reports + "get orders:1", "paid"},
		{"! " + reports + "del orders:1 2>&1", "NOPERM"},
		{"! " + valkeyDir + "/valkey-cli -e --user shop --pass shop-password ping 2>&1", "rror"}, // without TLS
		{"cairn-valkey cli -r 1 config get maxmemory", "67108864"},
		{"cairn-valkey cli -- module list", "/usr/lib/cairn/" + version + "/cairn-valkey.so"},
		{"cairn apply -f /tmp/cluster.yaml", "no change"},
		{"cairn export", "password: ${secret:reports}"},
		{"cairn export | cairn apply -f - --dry-run", "no change"},
	} {
		must(t, checkOutput(m.shell(c.script), c.want))
	}
	stop()
	m.run(`runuser -u cairn -- sh -c "$(sed -n 's/^restart-command: //p' /etc/cairn/node.yaml)"`)
}

// TestSetupValkey follows the installation guide, although each command is killed at each of its steps. It then
// disturbs the units, and the machine of the primary.
func TestSetupValkey(t *testing.T) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	}
	skipWithoutValkey(t)
	l := newLAN(t, "valkey0")
	all := []*machine{l.boot(), l.boot(), l.boot()}
	for _, m := range all {
		m.install(debManager, "current")
	}
	first, setup := all[0], strings.TrimSpace(guideBlock(t, installPage, "Valkey on three machines"))
	first.run(`mkdir /opt/old; printf '#!/bin/sh\necho Valkey server v=8.1.1\n' >/opt/old/valkey-server
		chmod -R 755 /opt/old`)
	first.wantRefusal(setup+" --set bin_dir=/opt/old", "this machine has 8.1.1")
	first.wantRefusal(setup+" --set bin_dir=/opt/none", "conda-forge")

	join := joinLine.FindString(first.runKilledAtEachStep(setup + " --no-wait"))
	for _, m := range all[1:] {
		m.runKilledAtEachStep(join)
	}
	t.Logf("%s\n%s", join, first.runKilledAtEachStep(setup))
	password := first.run("sed -n 's/^password: //p' /etc/cairn/recovery.txt")
	write := func(m *machine, key string) {
		t.Helper()
		m.retry(`printf 'set ` + key + ` kept\nwait 1 2000\n' | ` + valkeyCLI("10.0.0.100", password) +
			"| xargs | grep -x 'OK [12]'")
	}
	write(all[1], "a")
	for _, address := range []string{"10.0.0.100:6379", "10.0.0.2:6379", "10.0.0.3:26379"} {
		first.run(verifyName("/etc/cairn/valkey-ca.crt", address))
	}
	must(t, checkOutput(first.shell(setup+" -o json"), `"changed": false`))
	must(t, checkOutput(all[1].shell(join+" -o json"), `"changed": false`))
	must(t, checkOutput(first.shell("cairn apply -f /etc/cairn/cluster.yaml"), "no change"))
	must(t, checkOutput(first.shell("cairn export | cairn apply -f - --dry-run"), "no change"))
	first.run("cairn setup --print-join 2>&1 | grep -c . | grep -x 1")
	first.retry("cairn status | grep 'No problems found'")
	const showAll = "journalctl; ps axww; cat /etc/cairn/*.yaml; cairn export; cairn events --all"
	if strings.Contains(first.run(showAll), password) {
		t.Error("the password is visible")
	}

	primary := primaryOf(all)
	primary.checkValkeyUnit()
	write(primary, "b")

	primary = primaryOf(all)
	other := all[0]
	if other == primary {
		other = all[1]
	}
	primary.powerOff()
	write(other, "c")
	named := other.retry(valkeyCLI("10.0.0.100", password) + "-h $(hostname -I | cut -d' ' -f1) -p 26379 " +
		"sentinel get-master-addr-by-name valkey | grep -F 10.0.0.")
	must(t, checkOutput(other.shell(valkeyCLI(named, password)+"mget a b c | xargs"), "kept kept kept"))
}

// TestSetupShardedValkey follows the installation guide from one machine to three, and recovers on a fourth.
func TestSetupShardedValkey(t *testing.T) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	}
	skipWithoutValkey(t)
	l := newLAN(t, "shards0")
	all := []*machine{l.boot(), l.boot(), l.boot(), l.boot()}
	for _, m := range all {
		m.install(debManager, "current")
	}
	first, fresh := all[0], all[3]
	setup := strings.TrimSpace(guideBlock(t, installPage, "Valkey with shards"))
	setup = strings.Replace(setup, "--shards 12", "--shards 3", 1) // all machines share the cores of one
	first.wantRefusal(setup+" --virtual-ip 10.0.0.100", "omit --virtual-ip")
	first.wantRefusal(setup+" --shards 257", "valid: 1 to 256")
	first.run("systemd-run --unit squatter " + valkeyDir + "/valkey-server --port 6381 --save ''")
	first.retry(valkeyDir + "/valkey-cli -p 6381 ping")
	first.wantRefusal(setup, "6381")
	first.run("systemctl stop squatter")

	first.run("install -d -o valkey /srv/backups")
	summary := first.run(setup + " --replicas 1 --backup /srv/backups")
	t.Log(summary)
	password := first.run("sed -n 's/^password: //p' /etc/cairn/recovery.txt")
	const keys = "a b c" // one for each shard
	first.retry("for key in " + keys + "; do " + valkeyCLI("10.0.0.1", password) + "-c set $key kept; done")
	first.run("cairn shard backup create valkey --wait")
	wantKeys := func(m *machine, host string) {
		t.Helper()
		m.retry("for key in " + keys + "; do " + valkeyCLI(host, password) + "-c get $key; done | xargs | " +
			"grep -x 'kept kept kept'")
	}
	saved := first.run("tar -cz /srv/backups /etc/cairn/recovery.txt --transform s,etc/cairn,root, | base64")
	repository := first.run("tar -cz /srv/backups | base64")

	for _, m := range all[1:3] { // a copy of the repository stands for a shared mount
		m.run("base64 -d <<'END' | tar -xz -C /\n" + repository + "\nEND")
		t.Log(m.run(first.run("cairn setup --print-join")))
	}
	must(t, checkOutput(first.shell("cairn status"), "3 working copies"))
	must(t, checkOutput(all[2].shell("cat /etc/cairn/valkey.yaml"), "memory: 8GB"))
	summary = first.run("cairn setup valkey --user shop --set memory=8GB --backup /srv/backups")
	t.Log(summary)
	for _, want := range []string{"ports 6379 to 6381", "SPUBLISH", "10.0.0.1:26379,10.0.0.2:26379,10.0.0.3:26379"} {
		if !strings.Contains(summary, want) {
			t.Errorf("the summary lacks %q", want)
		}
	}
	wantKeys(all[2], "10.0.0.3")

	for _, m := range all[:3] {
		m.powerOff()
	}
	fresh.run("base64 -d <<'END' | tar -xz -C /\n" + saved + "\nEND")
	const recovery = "cairn setup valkey --recover /root/recovery.txt --take-over --replicas 1"
	fresh.wantRefusal(recovery+" --shards 2", "omit the flag")
	t.Log(fresh.run(recovery))
	wantKeys(fresh, "10.0.0.4")
}

// checkValkeyUnit checks that a server outlives an agent that is killed, and saves its data if the unit is stopped.
func (m *machine) checkValkeyUnit() {
	server := m.run(findValkeyServer)
	m.run("kill -9 $(" + findValkeyAgent + ")")
	m.retry("systemctl show cairn-valkey --property NRestarts | grep =1; cairn status | grep 'No problems found'")
	m.retry("curl -fs http://$(hostname -I | cut -d' ' -f1):8009/health")
	if got := m.run(findValkeyServer); got != server {
		m.t.Errorf("after a crash of the agent, the server is process %s, want %s", got, server)
	}
	m.run("touch /root/before; systemctl stop cairn-valkey")
	m.run("test /var/lib/cairn-valkey/0/data/dump.rdb -nt /root/before; ! " + findValkeyServer)
	m.run("systemctl start cairn-valkey")
	m.retry("curl -fs http://$(hostname -I | cut -d' ' -f1):8009/health; cairn status | grep 'No problems found'")
}
