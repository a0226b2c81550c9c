package main

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

// TestSetupOfOutsideAgent follows the tutorial: its agent is built in another module, and no package knows it.
func TestSetupOfOutsideAgent(t *testing.T) {
	for _, program := range []string{"systemd-nspawn", "redis-server"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skip("SKIPPED:", err)
		}
	}
	l := newLAN(t, "outside0")
	run(t, exec.Command("../../examples/redis/build.sh", l.dir))
	all := []*machine{l.boot(), l.boot(), l.boot()}
	install := func(m *machine) { l.run("install -m 755 cairn-redis " + m.root + "/usr/local/bin") }
	for _, m := range all {
		m.install(debManager, "current")
	}
	first := all[0]
	setup := string(regexp.MustCompile(`(?m)^cairn setup redis.*`).Find(readFile(t, "../../docs/tutorials/agent.md")))
	first.wantRefusal(setup, "cairn-redis is neither in")
	install(first)
	first.wantRefusal(setup+" --backup /mnt", "--backup is not supported by cairn-redis")
	first.wantRefusal(setup+" --set colour=red", "key colour is unknown")
	must(t, os.Rename(first.root+"/usr/bin/redis-server", first.root+"/usr/bin/elsewhere"))
	first.wantRefusal(setup, "redis-server")
	must(t, os.Rename(first.root+"/usr/bin/elsewhere", first.root+"/usr/bin/redis-server"))

	join := joinLine.FindString(first.run(setup + " --no-wait"))
	for _, m := range all[1:] {
		m.wantRefusal(join, "cairn-redis is neither in") // the cluster cannot supply it
		install(m)
		m.run(join)
	}
	printed := first.run("timeout 170 " + setup)
	client := "redis-cli -e -u " + printed[strings.LastIndex(printed, " ")+1:]
	all[1].retry("printf 'set greeting hello\\nwait 2 2000\\n' | " + client + " | xargs | grep -x 'OK 2'")
	must(t, checkOutput(first.shell(setup+" -o json"), `"changed": false`))
	must(t, checkOutput(all[1].shell(join+" -o json"), `"changed": false`))
	must(t, checkOutput(first.shell("ps -o user= -C redis-server"), "redis"))

	primary, other := primaryOf(all), all[0]
	if other == primary {
		other = all[1]
	}
	primary.powerOff()
	other.retry("timeout 2 " + client + " get greeting | grep -x hello")
}
