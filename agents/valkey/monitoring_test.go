//go:build servers

package valkey_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// TestDashboardAndAlerts lets Prometheus scrape the agents, and causes the trouble that each alert is about.
//
//test:ci
func TestDashboardAndAlerts(t *testing.T) {
	program, err := exec.LookPath("prometheus")
	if err != nil {
		t.Skip("SKIPPED: install the package prometheus")
	}
	c := newCluster(t, 3)
	var targets []string
	for _, m := range c.machines {
		targets = append(targets, fmt.Sprintf(`"%s:8009"`, m.IP))
		m.config["parameters"] = map[string]string{
			"maxmemory": "16mb", "maxmemory-policy": "volatile-lru", "maxclients": "40",
			"client-output-buffer-limit": "pubsub 1kb 0 0",
		}
	}
	c.start()
	c.create()
	primary := c.settle(0)

	rules, err := os.ReadFile("../../deploy/monitoring/alerts.yaml")
	c.Must(err)
	primary.Write("alerts.yaml", regexp.MustCompile(`\bfor: .*`).ReplaceAllString(string(rules), "for: 0s"))
	primary.Write("prometheus.yaml", "{global: {scrape_interval: 1s, evaluation_interval: 1s}, "+
		"rule_files: [alerts.yaml], scrape_configs: [{job_name: valkey, static_configs: [{targets: ["+
		strings.Join(targets, ", ")+"]}]}]}")
	address := primary.IP + ":9090"
	primary.background(program, "--config.file", primary.Path("prometheus.yaml"),
		"--storage.tsdb.path", primary.Path("prometheus"), "--web.listen-address", address)
	hasData := func(query string) error {
		text, err := httpGet("http://" + address + "/api/v1/query?query=" + url.QueryEscape(query))
		return errors.Join(err, rig.Contains(text, `"value":[`))
	}
	for _, query := range dashboardQueries(c) {
		c.Await(query, func() error { return hasData(query) })
	}
	if hasData(`ALERTS{alertname=~"CairnValkey.*"}`) == nil {
		t.Fatal("an alert fires for idle servers")
	}
	awaitAlert := func(name string, cause func()) {
		c.Await(name, func() error {
			cause()
			const query = `ALERTS{alertname=%q, alertstate="firing", instance="%s:8009"}`
			return hasData(fmt.Sprintf(query, name, primary.IP))
		})
	}

	conn, subscriber := c.connectAs(primary, "default", password), c.connectAs(primary, "default", password)
	_, subscribeErr := subscriber.Do("SUBSCRIBE", "news")
	_, publishErr := conn.Do("PUBLISH", "news", strings.Repeat("x", 1<<20))
	_, setErr := conn.Do("SETEX", "volatile", 3600, 1)
	c.Must(errors.Join(subscribeErr, publishErr, setErr))
	awaitAlert("CairnValkeyClientsEvicted", func() {})
	awaitAlert("CairnValkeyOutOfMemory", func() { _ = fill(conn, 400, 400) }) // it ends with OOM
	awaitAlert("CairnValkeyEvicting", func() {})
	primary.config["parameters"].(map[string]string)["maxmemory-policy"] = "noeviction"
	primary.writeConfig()
	primary.agent("reload")
	awaitAlert("CairnValkeyMemoryLow", func() {})

	for range 40 {
		if conn, err := c.dialServer(primary.IP + ":6379"); err == nil {
			defer conn.Close()
		}
	}
	awaitAlert("CairnValkeyClientsNearLimit", func() {})
	awaitAlert("CairnValkeyClientsRejected", func() {})
	c.Await("the status", func() error {
		out, _ := c.Try("status")
		return rig.Contains(out, "raise maxclients")
	})
	if c.awaitPrimary() != primary {
		t.Error("the limits have caused a failover")
	}
}

// A replica or an agent that cannot return would leave the primary without a successor.
func TestReplicasAndAgentsReturnWhileClientsTakeAllConnections(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["parameters"] = map[string]string{"maxclients": "32"}
	}
	c.start()
	c.create()
	primary := c.settle(0)
	replica := c.others(primary)[0]
	replica.shutDown()
	for range 32 {
		if conn, err := c.dialServer(primary.IP + ":6379"); err == nil {
			defer conn.Close()
		}
	}
	replica.start()
	c.settle(0)
	c.Must(rig.Contains(primary.agent("cli", "client", "list"), "user=default"))
	c.Await("the status", func() error {
		out, _ := c.Try("status")
		return rig.Contains(out, "refuses new clients")
	})
	c.transfer(replica)
}

// dashboardQueries returns the queries of all panels, with values for their variables.
func dashboardQueries(c *cluster) (queries []string) {
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	text, err := os.ReadFile("../../deploy/monitoring/dashboard-valkey.json")
	c.Must(errors.Join(err, json.Unmarshal(text, &dashboard)))
	variables := strings.NewReplacer("$job", "valkey", "$__rate_interval", "1m")
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			queries = append(queries, variables.Replace(target.Expr))
		}
	}
	if len(queries) == 0 {
		c.Fatal("the dashboard has no queries")
	}
	return queries
}
