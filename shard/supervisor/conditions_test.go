package supervisor

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// Cairn calls Follow again on a follower that is down. That must not make a dead server look alive.
func TestDeadFollowerStaysDownUntilItsServerWorks(t *testing.T) {
	for name, c := range map[string]struct {
		breaks func(*machine) // is repeated every second
		text   string
		spared time.Duration // the copy is down within a minute after this time
	}{
		"exits at once": {func(m *machine) {
			m.set(func() { m.startFails = true })
			m.crashServer()
		}, "does not start", 0},
		"cannot be run": {func(m *machine) {
			m.set(func() { m.isMissing = true })
			m.crashServer()
		}, "no such program", 0},
		"crash loop": {func(m *machine) { m.crashServer() }, "keeps crashing", 0},
		"endless loop": {func(m *machine) {
			m.set(func() { m.server.busy = true })
		}, "does not answer", busyFactor * defaultUnresponsiveAfter},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, []kind{durableWatchdog, volatileModule}, func(g *group) {
				began := time.Now()
				for g.b.failure() == "" {
					if time.Since(began) >= c.spared+time.Minute {
						g.Fatalf("the copy is not down: got %+v", g.b.status().Conditions)
					}
					notified := g.b.notified.Load()
					c.breaks(g.b)
					elapse(time.Second)
					g.want(g.b.failure() == "" || g.b.notified.Load() > notified, "Cairn was not notified")
				}
				g.want(time.Since(began) >= c.spared, "the copy was down after only %s", time.Since(began))
				for range 5 {
					g.follow(g.b)
					g.want(strings.Contains(g.b.failure(), c.text), "after Follow: got %q", g.b.failure())
					c.breaks(g.b)
					elapse(time.Second)
				}
				g.want(g.kills(g.b) == 0, "the server was killed")
				g.b.set(func() { g.b.conditions, g.b.server.busy = conditions{}, false })
				g.follow(g.b)
				g.await("the recovery", time.Minute, func() bool { return len(g.b.status().Conditions) == 0 })
				elapse(time.Second)
				g.wantState(g.b, health.StateStandby)
			})
		})
	}
}

func TestSuspendedFollowerIsContinuedWithoutRestart(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		notified := g.b.notified.Load()
		g.b.set(func() { g.b.server.suspended, g.b.starts = true, 0 })
		elapse(defaultUnresponsiveAfter + 2*time.Second)
		worst := g.b.status().Conditions.Worst()
		g.want(worst.Effect == shard.Unfit && g.b.notified.Load() > notified, "got %+v, or no notification", worst)
		g.await("the recovery", time.Minute, func() bool { return len(g.b.status().Conditions) == 0 })
		g.b.set(func() { g.want(g.b.starts == 0, "the server was restarted") })
	})
}

func TestSlowLoadReportsProgressAndIsNotInterrupted(t *testing.T) {
	for _, reportsLoading := range []bool{true, false} {
		withGroup(t, []kind{volatileModule}, func(g *group) {
			g.b.set(func() { g.b.loadTime, g.b.starts, g.b.reportsLoading = 2*time.Minute, 0, reportsLoading })
			g.b.crashServer()
			var done int64
			for range 11 {
				elapse(10 * time.Second)
				worst := g.b.status().Conditions.Worst()
				g.want(worst.Effect == shard.Unfit && worst.Done > done == reportsLoading, "got %+v", worst)
				done = worst.Done
			}
			elapse(15 * time.Second)
			g.wantState(g.b, health.StateStandby)
			g.b.set(func() { g.want(g.b.starts == 1, "got %d starts, want one", g.b.starts) })
		})
	}
}

func TestFollowerThatNeverReplicatesBecomesUnfit(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.b.set(func() { g.b.isCut = true })
		elapse(3 * defaultUnresponsiveAfter)
		g.want(g.b.status().Conditions.Worst().Effect == shard.Notice, "got %+v", g.b.status().Conditions)
		elapse(hungFactor * defaultUnresponsiveAfter)
		g.want(g.b.status().Conditions.Worst().Effect == shard.Unfit, "got %+v", g.b.status().Conditions)
		g.fence(g.b, g.epoch+1)
		g.want(len(g.b.status().Conditions) == 0, "after Fence: got %+v", g.b.status().Conditions)
	})
}

func TestCheckFindsWhatStatusHasNotSeenYet(t *testing.T) {
	withGroup(t, []kind{durableModule}, func(g *group) {
		check := func(m *machine) string {
			found, err := m.agent.Load().Check(g.Context(), testShard)
			g.must(err)
			return found.Reason(shard.Degraded)
		}
		g.want(check(g.a)+check(g.b) == "", "got %q and %q for healthy copies", check(g.a), check(g.b))
		g.b.set(func() { g.b.server.suspended = true })
		g.want(strings.Contains(check(g.b), "does not answer at its address"), "got %q", check(g.b))
		g.must(os.Rename(g.c.dataDir(), g.c.dataDir()+".away"))
		g.want(strings.Contains(check(g.c), "test write"), "got %q", check(g.c))
		g.must(os.Rename(g.c.dataDir()+".away", g.c.dataDir()))
	})
}
