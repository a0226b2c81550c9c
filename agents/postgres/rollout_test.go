//go:build servers

package postgres_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

func TestRollouts(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["work_mem"] = "5MB" })
	wantRollout := func(command string, texts ...string) {
		t.Helper()
		c.Must(
			rig.Contains(
				fmt.Sprint(c.Try(strings.Fields(command+
					" --wait --settle 1s --bake 3s --deadline 90s --max-slowdown 0")...)), texts...))
	}
	wantDocument := func(document string, texts ...string) {
		t.Helper()
		c.machines[0].Write("pg.yaml", document)
		c.Cairn("config", "set", "pg", "--file", c.machines[0].Path("pg.yaml"))
		wantRollout("config rollout pg", texts...)
	}
	awaitFirstVersion := func() {
		t.Helper()
		c.healthy().awaitValue("show max_connections", "60") // a standby may keep more
		for _, m := range c.machines {
			m.awaitValue(
				`select concat_ws(' ', current_setting('shared_buffers'), current_setting('max_worker_processes'),
				current_setting('work_mem'),
				(select count(*) from pg_hba_file_rules where 'guest' = any(user_name)))`, "24MB 9 7MB 1")
		}
		c.AwaitOutput("config status pg") // fails if a node differs
	}

	// Three of these need a restart. One of the limits that standbys need shrinks, and one grows.
	wantDocument(
		"parameters: {shared_buffers: 24576kB, max_connections: 60, max_worker_processes: 9, work_mem: 7168}\npg_hba: [host all guest all reject]",
		"3 of 3 nodes changed")
	for _, m := range c.machines {
		if n := strings.Count(m.Read("pg/agent.log"), "handing over"); n > 1 {
			t.Errorf("%s has handed over %d times, want at most once", m.Name, n)
		}
	}
	awaitFirstVersion()

	wantDocument("parameters: {work_mem: much}", `invalid value for parameter "work_mem"`, "; rolled back\n")
	wantDocument("parameters: {shared_preload_libraries: missing}",
		"pg/0 would not start", `"missing"`, "; rolled back\n")
	wantDocument("parameters: {superuser_reserved_connections: 999}", "pg/0 does not start", "; rolled back\n")
	wantRollout("restart --nodes "+c.healthy().Name, "1 of 1 nodes changed")

	// A new agent has the document before Cairn sends it, and keeps it when its file changes.
	m := c.others(c.healthy())[0]
	applied := strings.Count(m.Read("pg/agent.log"), "applied the document")
	m.parameters["lock_timeout"] = "77s"
	m.writeConfig()
	m.Signal(rig.Agent, syscall.SIGKILL)
	m.awaitValue("show lock_timeout", "77s")
	m.wantLog("applied the document", applied)
	m.parameters["lock_timeout"] = "78s"
	c.Await("the reload", func() error { _, err := m.agent("reload"); return err })
	m.awaitValue("show lock_timeout", "78s")
	awaitFirstVersion()

	c.pause() // otherwise the agent reverts the change
	m.Write("pg/0/data/postgresql.auto.conf", m.Read("pg/0/data/postgresql.auto.conf")+"work_mem = '9MB'\n")
	c.Await("the drift", func() error {
		return rig.Contains(fmt.Sprint(c.Try("config", "status", "pg")), "parameters.work_mem=9MB")
	})
}
