package main

import (
	"encoding/json"
	"os"
	"os/exec"
	"strings"
)

const jdbcDriver = "/usr/share/java/postgresql.jar"

// drivers connects from outside the machines with what cairn setup has printed.
type drivers struct {
	*lan
	commands map[string][]string // by driver; each lacks the statement
	password string
}

func (l *lan) newDrivers(first *machine, setup string) *drivers {
	var printed struct{ Connection, JDBC string }
	text := first.run(setup + " -o json 2>/dev/null")
	must(l.t, json.Unmarshal([]byte(strings.ReplaceAll(text, "/etc/cairn", first.root+"/etc/cairn")), &printed))
	pgx := l.dir + "/pgx"
	run(l.t, exec.Command("go", "build", "-C", "../..", "-o", pgx, "tools/release/testdata/drivers/pgx.go"))
	return &drivers{
		lan:      l,
		password: first.run("sed -n 's/^password: //p' /etc/cairn/recovery.txt"),
		commands: map[string][]string{
			"psql":          {"psql", printed.Connection, "-c"},
			"pgx":           {pgx, printed.Connection},
			"JDBC":          {"java", "-cp", jdbcDriver, "testdata/drivers/Client.java", printed.JDBC},
			"node-postgres": {"node", "testdata/drivers/client.cjs", printed.Connection},
		},
	}
}

// write commits a row with each of the named drivers, at the first attempt.
func (d *drivers) write(names ...string) {
	d.t.Helper()
	for _, name := range names {
		statement := "create table if not exists drivers (v text); insert into drivers values ('" + name + "')"
		cmd := exec.Command(d.commands[name][0], d.commands[name][1:]...)
		cmd.Args = append(cmd.Args, statement)
		cmd.Env = append(os.Environ(), "PGPASSWORD="+d.password, "NODE_PATH=/opt/node-postgres/node_modules")
		run(d.t, cmd)
	}
}
