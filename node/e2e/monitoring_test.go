package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"
)

var monitoring = flag.Bool("monitoring", false, "run the test that needs prometheus and promtool")

const monitoringDir = "../../deploy/monitoring/"

type alertRule struct {
	Alert, Expr string
	Annotations map[string]string
}

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func alertRules(t *testing.T) (rules []alertRule) {
	var file struct{ Groups []struct{ Rules []alertRule } }
	if err := yaml.Unmarshal([]byte(readText(t, monitoringDir+"alerts.yaml")), &file); err != nil ||
		len(file.Groups) == 0 {
		t.Fatalf("alerts.yaml: got %v, %v, want rules", file, err)
	}
	for _, g := range file.Groups {
		rules = append(rules, g.Rules...)
	}
	return rules
}

// dashboardQueries returns the queries of all panels, with values for their variables.
func dashboardQueries(t *testing.T) (queries []string) {
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	if err := json.Unmarshal([]byte(readText(t, monitoringDir+"dashboard.json")), &dashboard); err != nil {
		t.Fatal(err)
	}
	variables := strings.NewReplacer("$job", "cairn", "$instance", ".*", "$__rate_interval", "1m")
	for _, p := range dashboard.Panels {
		for _, target := range p.Targets {
			queries = append(queries, variables.Replace(target.Expr))
		}
	}
	if len(queries) == 0 {
		t.Fatal("the dashboard has no queries")
	}
	return queries
}

func TestAlertsHaveRunbooksAndTests(t *testing.T) {
	t.Parallel()
	tests := readText(t, monitoringDir+"alerts_test.yaml")
	for _, r := range alertRules(t) {
		_, link, found := strings.Cut(r.Annotations["runbook_url"], "/docs/")
		if !found || !strings.Contains(readRunbook(t, link), "`"+r.Alert+"`") {
			t.Errorf("%s: its runbook_url must lead to a page or section in docs that names it", r.Alert)
		}
		if !strings.Contains(tests, `alertname="`+r.Alert+`"`) {
			t.Errorf("%s: make it fire in alerts_test.yaml", r.Alert)
		}
	}
}

// readRunbook returns the text at a link that is relative to docs: a whole page, or the second-level section that the
// link's anchor names. It returns an empty string if the page has no such section.
func readRunbook(t *testing.T, link string) string {
	t.Helper()
	page, anchor, _ := strings.Cut(link, "#")
	text := readText(t, "../../docs/"+page)
	if anchor == "" {
		return text
	}
	toAnchor := strings.NewReplacer(" ", "-", ",", "")
	for _, section := range strings.Split(text, "\n## ")[1:] {
		heading, body, _ := strings.Cut(section, "\n")
		if toAnchor.Replace(strings.ToLower(heading)) == anchor {
			return body
		}
	}
	return ""
}

// TestMonitoring lets Prometheus scrape three nodes of the sample database, and one of cairn that has a quota, traces
// its requests, and manages PostgreSQL with backups.
func TestMonitoring(t *testing.T) {
	if !*monitoring {
		t.Skip("needs prometheus, promtool, PostgreSQL and pgBackRest: run make e2e SUITE=monitoring")
	}
	for _, args := range [][]string{
		{"check", "rules", monitoringDir + "alerts.yaml"},
		{"test", "rules", monitoringDir + "alerts_test.yaml"},
	} {
		if out, err := exec.Command("promtool", args...).CombinedOutput(); err != nil {
			t.Fatalf("promtool %v: %v\n%s", args, err, out)
		}
	}
	collector := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(collector.Close)
	c := startDatabase(t, "orders", "orders", "orders")
	agentFile := preparePostgres(t)
	victim := newProc(t, "victim", freeAddrs(t, 1)[0], "--join", c.procs[0].addr,
		"--quota-backend-bytes", "10000000000", "--otlp-endpoint", collector.URL,
		"--agent", "program=cairn-postgres,file="+agentFile)
	victim.start()
	p := startPrometheus(c, append(c.endpoints(), victim.addr))
	c.awaitOutput("exit 0|exists", "shard-group create orders --shards 6")
	c.awaitOutput("exit 0|exists", "shard-group create pg --storage postgres replicas=1")
	c.awaitOutput("exit 0", "policy set pg full_backups=@yearly") // the first backup starts at once
	c.awaitOutput("exit 0", "drill orders/0 --only switchover --yes")

	queries := dashboardQueries(t)
	for _, r := range alertRules(t) {
		if strings.HasPrefix(r.Alert, "CairnValkey") { // TestDashboardAndAlerts in agents/valkey makes them fire
			continue
		}
		queries = append(queries,
			regexp.MustCompile(`\b(up|[a-z]+_[a-z0-9_]+)\b(\{.*?})?`).FindAllString(r.Expr, -1)...)
	}
	client := c.client(victim.addr)
	c.eventually(2*time.Minute, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, _ = client.Put(ctx, "key", "value") // the queries fail without it
		var errs []error
		queries = slices.DeleteFunc(queries, func(query string) bool {
			err := p.returnsData(query)
			errs = append(errs, err)
			return err == nil
		})
		return errors.Join(errs...)
	})
	c.eventually(time.Minute, func() error {
		var series []struct {
			Exemplars []struct{ Labels map[string]string }
		}
		err := p.get("query_exemplars", `grpc_server_handling_seconds_bucket{grpc_method="Put"}`, &series)
		if err != nil || len(series) == 0 || len(series[0].Exemplars[0].Labels["trace_id"]) != 32 {
			return fmt.Errorf("got %v, %v, want an exemplar with a trace id", series, err)
		}
		return nil
	})

	down := fmt.Sprintf(`ALERTS{alertname="CairnNodeDown", alertstate="firing", instance=%q}`, victim.addr)
	p.await("absent(" + down + ")")
	victim.kill()
	p.await(down)
	p.await(`ALERTS{alertname="CairnNodeUnreachable", alertstate="firing"}`)
}

// preparePostgres builds the agent, and returns its file. Under root, the agent runs as another user.
func preparePostgres(t *testing.T) string {
	agent, addrs := buildProgram(t, "cmd/cairn-postgres"), freeAddrs(t, 2)
	dir, err := os.MkdirTemp("", "pg") // the path of t.TempDir is private, and too long for sockets
	mustDo(t, err)
	file, backups := filepath.Join(dir, "postgres.yaml"), filepath.Join(dir, "backups")
	t.Cleanup(func() {
		if out, err := exec.Command(agent, "stop", file).CombinedOutput(); err != nil {
			t.Errorf("stop the agent: %v: %s", err, out)
		}
		mustDo(t, os.RemoveAll(dir))
	})
	text := fmt.Sprintf("{directory: pg, listen: %q, http: %q, password_file: password, module: none, "+
		"backup: {pgbackrest: {repo1-path: %q, repo1-retention-full: 2}}}", addrs[0], addrs[1], backups)
	mustDo(t, os.WriteFile(file, []byte(text), 0o644))
	mustDo(t, os.WriteFile(filepath.Join(dir, "password"), []byte("monitoring\n"), 0o644))
	mustDo(t, os.Mkdir(backups, 0o700))
	mustDo(t, errors.Join(os.Chmod(filepath.Dir(agent), 0o755), os.Chmod(dir, 0o755), os.Chmod(backups, 0o777)))
	return file
}

// prometheus is a Prometheus server.
type prometheus struct {
	t    *testing.T
	addr string
}

// startPrometheus starts a server with the alerts of the repository, which wait a second instead of minutes.
func startPrometheus(c *cluster, targets []string) prometheus {
	dir, p := c.t.TempDir(), prometheus{c.t, freeAddrs(c.t, 1)[0]}
	for name, text := range map[string]string{
		"alerts.yaml": regexp.MustCompile(`\bfor: .*`).ReplaceAllString(readText(c.t, monitoringDir+"alerts.yaml"),
			"for: 1s"),
		"prometheus.yaml": fmt.Sprintf(
			`{global: {scrape_interval: 2s, evaluation_interval: 1s}, rule_files: [alerts.yaml],
 scrape_configs: [{job_name: cairn, static_configs: [{targets: ["%s"]}]}]}`, strings.Join(targets, `", "`)),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			c.t.Fatal(err)
		}
	}
	c.background("prometheus",
		fmt.Sprintf(
			"--config.file %s/prometheus.yaml --storage.tsdb.path %[1]s/data --web.listen-address %s --enable-feature exemplar-storage",
			dir, p.addr))
	return p
}

func (p prometheus) await(query string) {
	p.t.Helper()
	eventually(p.t, 2*time.Minute, func() error { return p.returnsData(query) })
}

// returnsData returns an error unless a query returns at least one number.
func (p prometheus) returnsData(query string) error {
	var data struct{ Result []struct{ Value [2]any } }
	if err := p.get("query", query, &data); err != nil {
		return err
	}
	for _, sample := range data.Result {
		if sample.Value[1] != "NaN" {
			return nil
		}
	}
	return fmt.Errorf("%s returns no data", query)
}

func (p prometheus) get(path, query string, data any) error {
	resp, err := (&http.Client{Timeout: time.Minute}).Get(fmt.Sprintf("http://%s/api/v1/%s?query=%s",
		p.addr, path, url.QueryEscape(query)))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body := struct {
		Data  any
		Error string
	}{Data: data}
	if err := json.NewDecoder(resp.Body).Decode(&body); err != nil || body.Error != "" {
		return fmt.Errorf("%s: %s %s", query, resp.Status, body.Error)
	}
	return nil
}
