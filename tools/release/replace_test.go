package main

import (
	"regexp"
	"strings"
	"testing"
	"time"
)

// TestReplaceMachine loses the machines of a cluster from cairn setup one by one, and follows the printed advice.
func TestReplaceMachine(t *testing.T) {
	if !*withSystemd {
		t.Skip("run make test-packages PACKAGES_FLAGS=-systemd")
	}
	l := newLAN(t, "replace0")
	l.run("touch s3.crt") // the cluster has no backups
	all := append(l.add(), l.add()...)
	const setup = "cairn setup postgres --database shop --yes"
	join := joinLine.FindString(all[0].run(setup + " --no-wait"))
	all[1].run(join + " --yes")
	all[2].run(join + " --yes")
	all[0].run(setup)
	survivor := all[1]
	survivor.asApplication(all[0], "create table orders as select 'before' item")
	survivor.run("cairn-postgres reload; cairn-postgres status") // as warnings and hints print them
	newJoin := func() string { return survivor.retry("cairn setup --print-join") + " --yes" }
	awaitGreen := func(what string, began time.Time) {
		t.Helper()
		await(t, func() error { return checkOutput(survivor.shell("cairn status"), "No problems found") })
		t.Logf("%s: no problems after %s", what, time.Since(began).Round(time.Second))
	}

	// A new machine gets the address of the lost one.
	all[2].die()
	next := all[3]
	next.run("ip address flush dev eth0; ip address add 10.0.0.3/24 dev eth0")
	began := time.Now()
	next.wantFailure(join[:strings.Index(join, " ")-8]+"00000000"+join[strings.Index(join, " "):]+" --yes",
		"the join token is wrong")
	if took := time.Since(began); took > 30*time.Second {
		t.Errorf("a wrong token was reported after %s", took)
	}
	join = newJoin()
	flag := next.wantFailure(join, `(?s)had address 10.0.0.3:7400 .*repeat the command with (--[\w-]+)`)
	began = time.Now()
	next.run(join + " " + flag)
	awaitGreen("at the same address", began)
	next.run("! grep replace-lost /etc/cairn/node.yaml")
	must(t, checkOutput(next.shell(join+" "+flag+" -o json"), `"changed": false`))

	// The machine that has created the cluster is lost, and the new one has another address.
	all[0].die()
	flag = survivor.retry("cairn status | grep -o -m 1 -e '--replace-lost=db1'")
	began = time.Now()
	all[4].run(newJoin() + " " + flag)
	awaitGreen("at another address", began)

	// A machine loses only the store of its node.
	next.run("systemctl stop cairn; rm -r /var/lib/cairn")
	join = newJoin() + " --replace-lost"
	next.run(next.wantFailure(join, `has the data of a lost node, run (.*), and repeat the command`))
	began = time.Now()
	next.run(join)
	awaitGreen("with the data of the lost node", began)

	next.retry("cairn shard rebuild pg/0 --node db4 --wait")
	kept := next.run("ls -d /var/lib/cairn-postgres/0/data.cairn-kept-*")
	page := readFile(t, "../../docs/how-to/kept-data.md")
	read := regexp.MustCompile("(?s)```sh\nkept=\\S+(.*?)```").FindSubmatch(page)
	must(t, checkOutput(next.shell("kept="+kept+string(read[1])), "before"))
}

// asApplication runs a statement with the connection string that setup has written on the first machine.
func (m *machine) asApplication(first *machine, sql string) {
	m.t.Helper()
	m.run("psql '" + first.run("sed -n 's/^connection: //p' /etc/cairn/recovery.txt") + `' -c "` + sql + `"`)
}

// die ends a machine, so that not even its kernel answers.
func (m *machine) die() {
	m.run("ip link set eth0 down")
	m.powerOff()
}

// wantFailure runs a command that must fail with a message, and returns the last submatch of that message's pattern.
func (m *machine) wantFailure(command, pattern string) string {
	m.t.Helper()
	out := m.run("! " + command + " 2>&1")
	m.t.Logf("the command has printed:\n%s", out)
	match := regexp.MustCompile(pattern).FindStringSubmatch(out)
	if match == nil {
		m.t.Fatalf("want %#q in that output", pattern)
	}
	return match[len(match)-1]
}
