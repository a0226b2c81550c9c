//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// TestSecondSitePage runs the commands of the page. Between its blocks, the test waits for what the page tells its
// reader to wait for.
//
//test:ci
func TestSecondSitePage(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 6)
	eu, us := slices.Clone(c.machines[:3]), slices.Clone(c.machines[3:])
	cut := c.separateSites(eu, 80*time.Millisecond)
	for i, m := range c.machines {
		m.Flags = append(m.Flags, fmt.Sprintf("--locality=region=%s,zone=%d", []string{"eu", "us"}[i/3], i))
		m.withoutAgent = i%3 == 2
		m.start()
	}
	c.Machines = slices.Concat(c.Machines[3:], c.Machines[:3]) // commands go to the first machine
	c.awaitMatch("node ls", `(?s)(zone=\d +active.*){6}`)
	p := c.openPage("how-to/second-site.md", us[0])
	p.next(nil)
	c.awaitSite("db[12]", "db3", "db[45]")
	c.awaitMatch("status --ranges", ownRangesHaveObservers)
	p.next(nil)
	first := c.primary()
	first.exec("create table t (v text)", "insert into t values ('1')")
	for _, m := range us[:2] {
		m.awaitValue(sqlRows, "1")
	}
	c.wantRefusal("recover plan plan.json --lost db1,db2,db3 --dry-run", "still running")

	cut.Store(true)
	first.byHand("psql", "-h", first.Path("pg"), "-p", "6432", "-c", "insert into t values ('lost')")
	for _, m := range eu {
		m.Kill()
	}
	c.MayReportLoss()
	p.next(nil, "CANDIDATE", "(not chosen)")
	p.next(c.systemctl)
	cut.Store(false)
	second := c.primary()
	second.exec("insert into t values ('2')")
	c.wantLostSiteToExit(eu)
	c.awaitMatch("node ls", `(?s)(zone=\d +suspect.*){3}`)
	p.next(nil)
	c.awaitSite("db[45]", "db6", "")

	p.next(c.systemctl)
	c.awaitMatch("node ls", `(?s)(zone=\d +active.*){6}`)
	p.next(nil)
	c.awaitSite("db[45]", "db6", "db[12]")
	p.next(nil, "recovered without a quorum", first.Path("pg/0/data.cairn-kept-"))
	first.wantKeptRows("1,lost")
	c.primary().exec("insert into t values ('3')")
	p.next(nil)
	c.awaitSite("db[12]", "db3", "db[45]")
	c.primary().exec("insert into t values ('4')")
	for _, m := range slices.Concat(eu[:2], us[:2]) {
		m.awaitValue(sqlRows, "1,2,3,4")
	}
}

const (
	sqlRows                = "select string_agg(v, ',' order by v) from t"
	ownRangesHaveObservers = `(r\d +(root|meta|sys) .*db[456]\S*observer.*\n){3}`
)

func (c *cluster) systemctl(name, verb string) {
	m := c.machines[slices.IndexFunc(c.machines, func(m *machine) bool { return m.Name == name })]
	if verb == "start" {
		m.start()
	} else {
		m.StopNode(syscall.SIGTERM)
	}
}

// awaitMatch waits until one output of a command of cairn matches all patterns.
func (c *cluster) awaitMatch(command string, patterns ...string) {
	c.Helper()
	c.Await("cairn "+command, func() error {
		out, err := c.Try(strings.Fields(command)...)
		for _, pattern := range patterns {
			if !regexp.MustCompile(pattern).MatchString(out) {
				return errors.Join(err, fmt.Errorf("got\n%s\nwant %#q", out, pattern))
			}
		}
		return nil
	})
}

// awaitSite waits until the roles of pg/0 are on the machines that match the patterns. observers may be empty.
func (c *cluster) awaitSite(copies, witness, observers string) {
	c.Helper()
	patterns := []string{copies + ` +primary .*running`, copies + ` +standby .*streaming`, witness + ` +witness`}
	if observers != "" {
		patterns = append(patterns, `(?s)(`+observers+` +observer [^\n]*streaming.*){2}`)
	}
	c.awaitMatch("shard show pg/0", patterns...)
}

// wantLostSiteToExit starts machines whose stores form a majority of the former cluster. None of them may lead.
func (c *cluster) wantLostSiteToExit(lost []*machine) {
	promotions := func(m *machine) int {
		return strings.Count(m.Read("pg/0/server.log"), "ready to accept connections")
	}
	before := map[*machine]int{}
	for _, m := range lost {
		before[m] = promotions(m)
		m.start()
	}
	if before[lost[0]]+before[lost[1]] == 0 {
		c.Fatal("primaries no longer log that they are ready: adapt this test")
	}
	for _, m := range lost {
		c.Await("the exit of "+m.Name, func() error {
			if m.IsUp() {
				return errors.New("its node is running")
			}
			return rig.Contains(m.Read("cairn.log"), "was declared lost")
		})
		if promotions(m) != before[m] {
			c.Errorf("%s has become a second primary", m.Name)
		}
	}
}

// wantKeptRows reads the data directory that the agent has set aside, in the way that the page describes.
func (m *machine) wantKeptRows(want string) {
	kept, err := filepath.Glob(m.Path("pg/0/data.cairn-kept-*"))
	m.cluster.Must(err)
	m.byHand("pg_ctl", "start", "-D", kept[0], "-l", kept[0]+"/log",
		"-o", "-p 6433 -h '' -k "+m.Path("pg"))
	m.byHand("psql", "-h", m.Path("pg"), "-p", "6433", "-Atc", sqlRows, "-o", m.Path("pg/kept-rows"))
	if got := strings.TrimSpace(m.Read("pg/kept-rows")); got != want {
		m.cluster.Errorf("the data that was set aside has the rows %q, want %q", got, want)
	}
}
