//go:build servers

package postgres_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/rig"
)

// These tests follow docs/how-to/upgrade.md with two builds of this tree. The linker gives one the next minor version.

// The restart command replaces each agent with its node.
func TestRollingUpgradeGoesBackAndForward(t *testing.T) {
	c := startUpgradingCluster(t, true /* restartAgents */)
	for _, release := range []string{c.next, base.Release, c.next} {
		c.upgradeTo(release)
		c.wantAgents(release)
	}
	c.finalize()
	c.verify()
}

// Without a restart command, the old agents serve a finalized cluster until the operator replaces them.
func TestRollingUpgradeLeavesAgentsRunning(t *testing.T) {
	c := startUpgradingCluster(t, false /* restartAgents */)
	c.upgradeTo(c.next)
	c.finalize()
	c.wantAgents(base.Release)
	for _, m := range c.machines {
		m.stopNodeAndAgent()
		m.start()
		c.awaitCommits()
	}
	c.wantAgents(c.next)
	c.verify()
}

// upgradingCluster has both versions installed, and clients that insert distinct rows into the table t.
type upgradingCluster struct {
	*cluster
	next          string // the release to upgrade to
	binaries      string // the directory for --binaries
	firstTimeline int    // when the clients started
	firstCounts   map[string]int
	stopClients   func()
	lastRow       atomic.Int64

	mu           sync.Mutex
	acknowledged []string
	failures     []failedSession
	lastCommit   time.Time
	longestPause time.Duration
}

type failedSession struct {
	client, timeline int
	err              error
}

// Messages that the agents log.
const logSwitchover, logClone, logRewind = "handing over", "cloning the leader", "rewinding"

const sqlTimelineNumber = "select ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"

func startUpgradingCluster(t *testing.T, restartAgents bool) *upgradingCluster {
	t.Parallel()
	c := &upgradingCluster{cluster: newCluster(t, 3)}
	version, err := base.ParseRelease(base.Release)
	c.Must(err)
	c.next, c.binaries = fmt.Sprintf("%d.%d.0", version.Major, version.Minor+1), filepath.Join(c.Dir, "binaries")
	build := exec.Command("go", "build", "-trimpath", "-buildvcs=false", "-o", filepath.Join(c.binaries, c.next)+"/",
		"-ldflags", "-w -X github.com/cairndb/cairn/internal/base.Release="+c.next,
		rig.Commands+"cairn", rig.Commands+"cairn-postgres")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	_, err = rig.Output(build)
	c.Must(err)
	c.Must(os.Symlink(tools, filepath.Join(c.binaries, base.Release)))
	for _, m := range c.machines {
		m.Flags = []string{"--binaries", c.binaries}
		if restartAgents {
			m.Flags = append(m.Flags, "--restart-command", tools+"/cairn-postgres stop "+m.Path("postgres.yaml"))
		}
		m.start()
	}
	c.create()
	c.healthy().exec("create table t (v text)")
	c.wantAgents(base.Release)
	c.firstTimeline, c.firstCounts = c.timeline(), c.countMessages()

	ctx, cancel := context.WithCancel(context.Background())
	var clients sync.WaitGroup
	c.stopClients, c.lastCommit = func() { cancel(); clients.Wait() }, time.Now()
	t.Cleanup(c.stopClients)
	for client := range 4 {
		clients.Go(func() {
			for retry := time.Tick(50 * time.Millisecond); ctx.Err() == nil; <-retry {
				c.runSession(ctx, client)
			}
		})
	}
	c.awaitCommits()
	return c
}

// stopNodeAndAgent stops a machine's processes as soon as that is safe.
func (m *machine) stopNodeAndAgent() {
	m.cluster.AwaitOutput("node safe-to-stop " + m.Name)
	m.StopNode(syscall.SIGTERM)
	_, err := m.agent("stop")
	m.cluster.Must(err)
}

// runSession connects to the primary, if there is one, and inserts rows until a statement fails or ctx ends.
func (c *upgradingCluster) runSession(ctx context.Context, client int) {
	conn, err := pgx.Connect(ctx, c.primaryConninfo())
	if err != nil {
		return
	}
	defer conn.Close(context.Background())
	var timeline int
	if conn.QueryRow(ctx, sqlTimelineNumber).Scan(&timeline) != nil {
		return // like the driver's search for the primary, this is a part of connecting
	}
	for tick := time.Tick(20 * time.Millisecond); err == nil && ctx.Err() == nil; <-tick {
		row := fmt.Sprint(c.lastRow.Add(1))
		_, err = query(conn, "insert into t values ("+row+")")
		c.mu.Lock()
		if err != nil {
			c.failures = append(c.failures, failedSession{client, timeline, err})
		} else {
			c.Acknowledged(row)
			c.acknowledged = append(c.acknowledged, row)
			c.longestPause, c.lastCommit = max(c.longestPause, time.Since(c.lastCommit)), time.Now()
		}
		c.mu.Unlock()
	}
}

// awaitCommits waits until all copies are healthy, and the clients have committed since then.
func (c *upgradingCluster) awaitCommits() {
	c.Helper()
	c.healthy().awaitValue(fmt.Sprint("select count(*) >= 50 from t where v::int > ", c.lastRow.Load()), "t")
}

func (c *upgradingCluster) upgradeTo(release string) {
	c.Helper()
	const quick = " --wait --settle 1s --bake 3s --deadline 90s --max-slowdown 0"
	c.Must(rig.Contains(fmt.Sprint(c.Try(strings.Fields("upgrade start "+release+quick)...)), "3 of 3 nodes changed"))
	c.awaitCommits()
}

// finalize raises the cluster version, and then switches over, so that a new epoch begins under that version.
func (c *upgradingCluster) finalize() {
	c.Helper()
	c.Must(rig.Contains(c.Cairn("upgrade", "finalize"), "finalized"))
	c.awaitCommits()
	c.transfer(c.others(c.primary())[0])
	c.awaitCommits()
}

// wantAgents checks the version of the running agents. The command status warns if it differs from its own.
func (c *upgradingCluster) wantAgents(release string) {
	c.Helper()
	for _, m := range c.machines {
		out, err := exec.Command(filepath.Join(c.binaries, release, "cairn-postgres"),
			"status", m.Path("postgres.yaml")).CombinedOutput()
		if err != nil || strings.Contains(string(out), "the agent runs") {
			c.Fatalf("%s: got %s, error %v, want an agent of %s", m.Name, out, err, release)
		}
	}
}

func (c *upgradingCluster) timeline() (number int) {
	_, err := fmt.Sscan(c.primary().exec(sqlTimelineNumber), &number)
	c.Must(err)
	return number
}

// countMessages returns how often the agents have logged each message since the clients started.
func (c *upgradingCluster) countMessages() map[string]int {
	counts := map[string]int{}
	for _, message := range []string{logSwitchover, logClone, logRewind} {
		counts[message] = -c.firstCounts[message]
		for _, m := range c.machines {
			counts[message] += strings.Count(m.Read("pg/agent.log"), message)
		}
	}
	return counts
}

// verify stops the clients. Each new timeline must come from a switchover, which may end one session of each client.
// No other statement may have failed, and every copy must have all acknowledged rows.
func (c *upgradingCluster) verify() {
	c.stopClients()
	last, counts := c.timeline(), c.countMessages()
	if counts[logSwitchover] != last-c.firstTimeline || counts[logClone]+counts[logRewind] > 0 {
		c.Errorf("got %d new timelines and the messages %v, want one switchover for each, and no clone or rewind\n%s",
			last-c.firstTimeline, counts, c.Cairn("events", "--all", "--shard", "pg/0"))
	}
	endedOn := map[int]int{} // by client: the timeline of its last failed session
	for _, f := range c.failures {
		if f.timeline == last || f.timeline == endedOn[f.client] {
			c.Errorf("client %d failed on timeline %d without a switchover: %v", f.client, f.timeline, f.err)
		}
		endedOn[f.client] = f.timeline
	}
	rows := strings.Join(c.acknowledged, ",")
	c.primary().exec("create table acknowledged as select unnest('{" + rows + "}'::text[])")
	for _, m := range c.machines {
		m.awaitValue("select count(*) from (table acknowledged except table t) lost", "0")
	}
	c.Logf("%d commits; %d switchovers ended %d sessions; the longest time without a commit was %s",
		len(c.acknowledged), counts[logSwitchover], len(c.failures), c.longestPause.Round(time.Millisecond))
}
