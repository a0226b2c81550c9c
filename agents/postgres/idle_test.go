//go:build servers

package postgres_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestIdleAgentsNoticeChangesAndLeaveNoStatistics(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["shared_preload_libraries"] = "pg_stat_statements" })
	p := c.primary()
	p.exec("create extension pg_stat_statements", "select pg_stat_statements_reset()")
	conn := p.session()
	// askedAt returns when the server has last run a query about the configuration.
	askedAt := func() time.Time {
		c.Must(tasks.Wait(c.Context(), tasks.Tick))
		rows, err := session.QueryConfig[struct{ At time.Time }](c.Context(), conn, "select now()")
		c.Must(err)
		return rows[0].At
	}
	const file = "pg/0/data/postgresql.conf"
	for name, change := range map[string]func(){
		"an edit":  func() { p.Write(file, p.Read(file)+"\n") },
		"a reload": func() { p.exec("select pg_reload_conf()") },
	} {
		var before time.Time
		c.Await("a result is kept", func() error {
			before = askedAt()
			if !askedAt().Equal(before) {
				return errors.New("the server was asked again")
			}
			return nil
		})
		change()
		c.Must(tasks.Wait(c.Context(), tasks.Tick)) // a reload reaches the session a moment later
		if askedAt().Equal(before) {
			t.Errorf("%s went unnoticed", name)
		}
	}
	if got := p.exec(`select coalesce(string_agg(query, '; '), '') from pg_stat_statements
		where query ~ 'pg_stat_get|pg_replication_slots|pg_authid'`); got != "" {
		t.Errorf("pg_stat_statements has queries of the agents: %s", got)
	}
}

// The server counts the agents' transactions together with those of the clients.
func TestLoadOfShardIsThatOfItsClients(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	awaitRate := func(situation string, low, high float64) {
		c.Await("the load "+situation, func() error {
			var shard struct{ Rate float64 }
			if err := json.Unmarshal([]byte(c.Cairn("shard", "show", "pg/0", "-o", "json")), &shard); err != nil {
				return err
			}
			if shard.Rate < low || shard.Rate > high {
				return fmt.Errorf("got %.2f requests a second, want %v to %v", shard.Rate, low, high)
			}
			return nil
		})
	}
	// These sessions write nothing, and have nearly always ended when the agent looks.
	stop := c.repeat(50*time.Millisecond, func() { _, _ = p.query("select 1") })
	awaitRate("of brief sessions", 10, math.Inf(1))
	stop()
	awaitRate("without a client", 0, 0.2)
	p.session()
	awaitRate("of an idle session", 0.3, 2)
}
