//go:build servers

package postgres_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

func TestConfigStatusShowsSizing(t *testing.T) {
	c := startCluster(t, nil)
	c.wantApply(0, "applied", "version: 1\ngroups: {pg: {settings: {sizing: auto}}}")
	standby := c.others(c.healthy())[0]
	status := func(pattern string) []string {
		t.Helper()
		var match []string
		c.Await(pattern, func() error {
			out, err := c.Try("config", "status", "pg") // a value that waits for a restart is no reason to fail
			match = regexp.MustCompile(standby.Name + " +" + pattern + "\n").FindStringSubmatch(out)
			if match == nil {
				return fmt.Errorf("got\n%s", out)
			}
			return err
		})
		return match
	}
	announced := map[string]string{}
	for name := range strings.FieldsSeq(
		"effective_cache_size maintenance_work_mem max_parallel_workers max_wal_size work_mem") {
		announced[name] = status(name + ` +not sized \((\w+) after pg/0 restarts\)`)[1]
	}

	standby.Kill()
	standby.start()
	for name, value := range announced {
		status(name + " +" + value)
		standby.awaitValue(fmt.Sprintf("select pg_size_bytes(current_setting('%s')) = pg_size_bytes('%s')",
			name, value), "t")
	}
	status(`shared_buffers +\d+MB \(overridden by parameters\)`)
	t.Log(c.Cairn("config", "status", "pg"))

	c.wantApply(0, "applied", "version: 1\ngroups: {pg: {settings: {sizing: null}}}")
	status(`work_mem +\d+MB \(not sized after pg/0 restarts\)`)
}
