package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

const (
	jdbcDriver = "/usr/share/java/postgresql.jar"
	// psqlLoop runs psql once for each line, because only an interactive psql reconnects.
	psqlLoop = `while read -r line; do psql "$0" -qc "$line" >&2 && echo ok || echo failed; done`
)

// driver is a running application outside the machines, which connects with what cairn setup has printed.
type driver struct {
	name    string
	process *os.Process
	input   io.Writer
	results *bufio.Scanner
}

// startDrivers starts the named applications, and lets each commit a row.
func (l *lan) startDrivers(first *machine, setup string, names ...string) (all []*driver) {
	t := l.t
	var printed struct{ Connection, JDBC string }
	text := first.run(setup + " -o json 2>/dev/null")
	must(t, json.Unmarshal([]byte(strings.ReplaceAll(text, "/etc/cairn", first.root+"/etc/cairn")), &printed))
	password := first.run("sed -n 's/^password: //p' /etc/cairn/recovery.txt")
	pgx := l.dir + "/pgx"
	run(t, exec.Command("go", "build", "-C", "../..", "-o", pgx, "tools/release/testdata/drivers/pgx.go"))
	commands := map[string][]string{
		"psql":          {"sh", "-c", psqlLoop, printed.Connection},
		"pgx":           {pgx, printed.Connection},
		"JDBC":          {"java", "-cp", jdbcDriver, "testdata/drivers/Client.java", printed.JDBC},
		"node-postgres": {"node", "testdata/drivers/client.cjs", printed.Connection},
	}
	l.query(first, "create table if not exists drivers (v text); select 'ok'")
	for _, name := range names {
		cmd := exec.CommandContext(t.Context(), commands[name][0], commands[name][1:]...)
		cmd.Env = append(os.Environ(), "PGPASSWORD="+password, "NODE_PATH=/opt/node-postgres/node_modules")
		cmd.Stderr = os.Stderr
		input, err := cmd.StdinPipe()
		must(t, err)
		results, err := cmd.StdoutPipe()
		must(t, err)
		must(t, cmd.Start())
		d := &driver{name: name, process: cmd.Process, input: input, results: bufio.NewScanner(results)}
		d.write(t, 1)
		all = append(all, d)
	}
	return all
}

// write commits a row within a number of attempts.
func (d *driver) write(t *testing.T, attempts int) {
	t.Helper()
	defer time.AfterFunc(time.Minute, func() { _ = d.process.Kill() }).Stop()
	for range attempts {
		fmt.Fprintf(d.input, "insert into drivers values ('%s')\n", d.name)
		if d.results.Scan() && d.results.Text() == "ok" {
			return
		}
		t.Logf("%s: %s", d.name, d.results.Text())
	}
	t.Fatalf("%s has committed nothing in %d attempts", d.name, attempts)
}
