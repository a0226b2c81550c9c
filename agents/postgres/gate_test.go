//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	gateRows = 200_000
	noIndex  = "enable_indexscan: off, enable_bitmapscan: off"
)

// startGateCluster returns a cluster whose servers have separate volumes, and a table of accounts.
func startGateCluster(t *testing.T) *cluster {
	c := startCluster(t, func(m *machine) {
		m.Mount("pg", 1024)
		m.parameters["shared_buffers"] = "32MB"
	})
	c.healthy().exec(
		fmt.Sprintf("create table accounts as select id, 0 balance from generate_series(1, %d) id", gateRows),
		"alter table accounts add primary key (id)", "vacuum analyze accounts")
	return c
}

// startApplication reads and updates accounts on the primary, in the database that the agents use too. One request in
// ten writes, and another is a transaction that the client rolls back.
func (c *cluster) startApplication() {
	var hosts []string
	for _, m := range c.machines {
		hosts = append(hosts, m.IP)
	}
	conninfo := c.machines[0].conninfo(0) + " target_session_attrs=primary host=" + strings.Join(hosts, ",")
	c.VaryLoad(10, 100, func() func(context.Context, int) {
		var conn *pgx.Conn
		return func(ctx context.Context, n int) {
			if conn == nil || conn.IsClosed() {
				conn, _ = pgx.Connect(ctx, conninfo) // the next request tries again
				return
			}
			statement := "select balance from accounts where id = %d"
			switch n % 10 {
			case 0:
				statement = "update accounts set balance = balance + 1 where id = %d"
			case 1:
				statement = "begin; " + statement + "; rollback"
			}
			if _, err := conn.Exec(ctx, fmt.Sprintf(statement, rand.N(gateRows)+1)); err != nil {
				_, _ = conn.Exec(ctx, "rollback") // it fails if the connection has ended
			}
		}
	})
}

// The agents' own queries do not pass for traffic, and do not hide the harm to a client.
//
//test:ci
func TestGateMeasuresOnlyClients(t *testing.T) {
	c := startGateCluster(t)
	onPrimary := func(parameters string) string {
		return fmt.Sprintf("overlays: {node=%s: {parameters: {%s}}}", c.primary().Name, parameters)
	}
	c.Must(rig.Contains(c.RollOut(onPrimary("work_mem: 5MB"), "--settle", "6s", "--bake", "3s"),
		"passed: not measured: pg has too few requests", "1 of 1 nodes changed"))
	c.startApplication()
	c.WantRollback(onPrimary("search_path: nowhere"), "% of its requests (0.0 % before)",
		"--settle", "6s", "--bake", "6s")
}

// Each rollout has the default gates, and changes the primary last.
func TestGateRollsBackHarmfulSettings(t *testing.T) {
	t.Parallel()
	for _, harm := range []struct{ name, parameters, reason string }{
		{"scans", noIndex, "its former latency"},
		{"commits", "commit_delay: 100000, commit_siblings: 0", "its former latency"},
		{"errors", "default_transaction_read_only: on", "of its requests"},
		// The primary hands over to restart, so the harm appears on a node that has passed.
		{"switchover", "shared_buffers: 24MB, " + noIndex, "pg has"},
	} {
		t.Run(harm.name, func(t *testing.T) {
			c := startGateCluster(t)
			c.startApplication()
			c.WantRollback("parameters: {"+harm.parameters+"}", harm.reason)
			for _, m := range c.machines {
				m.awaitValue("select count(*) from pg_settings where setting <> boot_val and name in "+
					"('enable_indexscan', 'commit_delay', 'default_transaction_read_only')", "0")
			}
		})
	}
}

// Four clusters make five rollouts each, one of them with restarts and a switchover. The windows are half as long as
// usual, which makes false alarms more likely.
func TestGatePassesHarmlessSettings(t *testing.T) {
	t.Parallel()
	for i := range 4 {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			c := startGateCluster(t)
			c.startApplication()
			for _, parameters := range []string{
				"work_mem: 8MB",
				"enable_indexscan: off", // bitmap scans remain
				"random_page_cost: 1.1",
				"lock_timeout: 1min",
				"shared_buffers: 40MB",
			} {
				c.WantHarmless("parameters: {"+parameters+"}", "--settle", "5s", "--bake", "15s")
			}
		})
	}
}
