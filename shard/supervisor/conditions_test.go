package supervisor

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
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

func TestFollowerThatDoesNotReplicateFromLeaderThatAnswersBecomesUnfit(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.b.set(func() { g.b.cannotStream = true })
		elapse(3 * defaultUnresponsiveAfter)
		g.want(g.b.status().Conditions.Worst().Effect == shard.Notice, "got %+v", g.b.status().Conditions)
		elapse(hungFactor * defaultUnresponsiveAfter)
		g.want(g.b.status().Conditions.Worst().Effect == shard.Unfit, "got %+v", g.b.status().Conditions)
		g.fence(g.b, g.epoch+1)
		g.want(len(g.b.status().Conditions) == 0, "after Fence: got %+v", g.b.status().Conditions)
	})
}

// Otherwise no copy would ever be better than the blocked leader.
func TestFollowerStaysFitWhileItsLeaderIsSilent(t *testing.T) {
	withGroup(t, moduleKinds, func(g *group) {
		g.a.set(func() { g.a.server.suspended, g.b.starts = true, 0 })
		elapse(3 * hungFactor * defaultUnresponsiveAfter)
		g.want(g.check(g.b).Worst().Effect == shard.Notice, "got %+v", g.check(g.b))
		g.b.set(func() { g.want(g.b.starts == 0, "the follower was restarted") })
	})
}

func TestUnfitFollowerIsRestartedOnceForEachFault(t *testing.T) {
	for name, set := range map[string]func(m *machine, isBroken bool){
		"does not replicate": func(m *machine, isBroken bool) { m.cannotStream = isBroken },
		"fails its inspection": func(m *machine, isBroken bool) {
			m.findings = nil
			if isBroken {
				m.findings = m.findings.With("login", shard.Unfit, "refused")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, []kind{volatileModule}, func(g *group) {
				g.b.set(func() { g.b.starts = 0 })
				for want := 1; want <= 2; want++ {
					g.b.set(func() { set(g.b, true) })
					elapse(2 * time.Minute)
					g.want(g.b.worst().Effect == shard.Unfit, "got %+v", g.b.worst())
					g.b.set(func() {
						g.want(g.b.starts == want && g.b.toldOrderly, "got %d starts, want %d", g.b.starts, want)
						set(g.b, false)
					})
					elapse(time.Minute)
				}
			})
		})
	}
}

// With an expired certificate, a restart would end the replication that still works.
func TestFollowerIsNotRestartedForFaultThatNeedsOperator(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.b.set(func() {
			g.b.starts = 0
			g.b.findings = shard.Conditions{{Kind: "login", Text: "expired", Remedy: "renew it", Effect: shard.Unfit}}
		})
		elapse(2 * time.Minute)
		g.b.set(func() { g.want(g.b.starts == 0, "got %d restarts, want none", g.b.starts) })
	})
}

func TestFindingsAreKnownWithoutCheckAndOutlastFence(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		notified := g.b.notified.Load()
		g.b.set(func() { g.b.findings = g.b.findings.With("modules", shard.Degraded, "one is missing") })
		g.await("the finding", 2*inspectInterval, func() bool { return g.b.worst().Effect == shard.Degraded })
		g.want(g.b.notified.Load() > notified, "Cairn was not notified")
		g.fence(g.b, g.epoch+1)
		g.want(g.b.worst().Effect == shard.Degraded, "after Fence: got %+v", g.b.worst())
		g.b.set(func() { g.b.findings = nil })
		g.want(len(g.check(g.b)) == 0, "after the repair: got %+v", g.check(g.b))
	})
}

func TestHungDiskBlocksOnlyDurableLeader(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		defer g.hangDisk(g.a)()
		defer g.hangDisk(g.b)()
		elapse(shard.BusyPatience - 5*time.Second)
		leader := g.a.worst()
		if g.world.Volatile {
			g.want(leader.Effect == shard.Notice && leader.Risk, "got %+v", leader)
			notified := g.a.notified.Load()
			elapse(10 * time.Second)
			g.want(g.a.worst().Effect == shard.Unfit && g.a.notified.Load() > notified, "later: got %+v", g.a.worst())
		} else {
			g.want(leader.Effect == shard.Blocked && leader.Busy, "got %+v", leader)
		}
		g.want(g.check(g.b).Worst().Effect == shard.Unfit && g.isPrimary(g.a), "the follower has %+v", g.check(g.b))
	})
}

func TestLoadShowsProgressWhileFenceWaits(t *testing.T) {
	for _, reportsLoading := range []bool{true, false} {
		withGroup(t, []kind{volatileModule}, func(g *group) {
			g.restart(g.b)
			g.b.set(func() { g.b.loadTime, g.b.reportsLoading, g.b.loadGrowsMemory = time.Hour, reportsLoading, true })
			var done int64
			for range 50 {
				_, err := g.b.fence(g.Context(), g.epoch+1)
				g.wantError("Fence", err, "")
				g.want(g.b.worst().Done > done, "got %+v after %d", g.b.worst(), done)
				done = g.b.worst().Done
			}
		})
	}
}

func TestAgentWaitsForExitWhileFilesGrow(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.a.killAgent() // the others would only slow the test down
		g.c.killAgent()
		g.b.set(func() { g.b.savesSlowly = true })
		closed := make(chan error, 1)
		go func() { closed <- g.b.stopAgent(24 * time.Hour) }()
		var done int64
		for size := 1; size <= 6; size++ {
			elapse(shutdownTimeout / 2)
			g.must(os.WriteFile(filepath.Join(g.b.dataDir(), "temp"), make([]byte, size), 0o600))
			elapse(2 * time.Second)
			g.want(g.b.worst().Done > done && len(closed) == 0, "got %+v, or the agent has given up", g.b.worst())
			done = g.b.worst().Done
		}
		elapse(shutdownTimeout + time.Minute)
		g.wantError("Close", <-closed, "have not grown")
	})
}

func TestCheckFindsWhatStatusHasNotSeenYet(t *testing.T) {
	withGroup(t, []kind{durableModule}, func(g *group) {
		check := func(m *machine) string { return g.check(m).Reason(shard.Degraded) }
		g.want(check(g.a)+check(g.b) == "", "got %q and %q for healthy copies", check(g.a), check(g.b))
		g.b.set(func() { g.b.server.suspended = true })
		g.want(strings.Contains(check(g.b), "does not answer at its address"), "got %q", check(g.b))
		g.must(os.Rename(g.c.dataDir(), g.c.dataDir()+".away"))
		g.want(strings.Contains(check(g.c), "test write"), "got %q", check(g.c))
		g.must(os.Rename(g.c.dataDir()+".away", g.c.dataDir()))
	})
}

// A server that keeps its data in memory serves well from a slow disk, so it is better than a primary that hangs.
func TestSlowDiskMakesOnlyDurableFollowerUnfit(t *testing.T) {
	withGroup(t, moduleKinds, func(g *group) {
		c, err := g.b.agent.Load().copyOf(testShard)
		g.must(err)
		expired, cancel := context.WithCancel(g.Context())
		cancel()
		var found shard.Conditions
		for len(found) == 0 { // the write may win the race against the context
			found = c.checkWrite(expired)
		}
		want := map[bool]shard.Effect{true: shard.Degraded, false: shard.Unfit}[g.world.Volatile]
		g.want(found.Worst().Effect == want, "got %+v, want the effect %v", found, want)
	})
}

func (g *group) check(m *machine) shard.Conditions {
	g.Helper()
	start := time.Now()
	found, err := m.agent.Load().Check(g.Context(), testShard)
	g.must(err)
	g.want(time.Since(start) < 3*time.Second, "Check has taken %s", time.Since(start))
	return found
}

// hangDisk blocks the test write of a machine. Its other writes continue.
func (g *group) hangDisk(m *machine) (resume func()) {
	c, err := m.agent.Load().copyOf(testShard)
	g.must(err)
	c.disks.Stop()
	elapse(disk.ProbeInterval)
	cfg := disk.WatchConfig{OverdueAfter: defaultUnresponsiveAfter, Notify: c.notify, Log: c.log}
	resumed := make(chan struct{})
	go c.disks.TimeWrite(cfg, m.dir, func() { <-resumed })
	return func() { close(resumed) }
}

func (m *machine) worst() shard.Condition { return m.status().Conditions.Worst() }
