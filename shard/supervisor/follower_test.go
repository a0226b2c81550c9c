package supervisor

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestFollowerRestartsServerButNeverKillsIt(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		for range 2 * maxFailedStarts {
			elapse(tasks.UntilMultiple(followInterval) + followInterval/4) // the crash must end the follower's pause
			g.b.crashServer()
			g.await("a restart", tasks.Tick/10, func() bool { return g.runs(g.b) })
			elapse(time.Second)
		}
		g.wantState(g.b, health.StateStandby)
		g.b.set(func() { g.b.server.suspended = true })
		elapse((hungFactor - 1) * defaultUnresponsiveAfter)
		g.wantState(g.b, health.StateUnresponsive)
		g.elect(g.a, g.b, g.c)
		g.want(g.kills(g.b) == 0, "the server was killed")
		g.b.set(func() { g.b.server.suspended = false })
		elapse(2 * time.Second)
		g.wantState(g.b, health.StateStandby)
		g.want(len(g.b.warnings()) == 0, "got %q", g.b.warnings())
	})
}

func TestFollowerFailsIfServerKeepsExitingOrRefuses(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.b.set(func() { g.b.startFails, g.b.starts = true, 0 })
		g.c.set(func() { g.c.refuses = true })
		g.b.crashServer()
		elapse(10 * time.Second)
		g.b.set(func() { g.want(g.b.starts == maxFailedStarts+1, "got %d starts", g.b.starts) })
		for m, text := range map[*machine]string{g.b: "does not start", g.c: "the versions differ"} {
			g.want(strings.Contains(m.failure(), text), "got %q, want %q", m.failure(), text)
			m.set(func() { m.conditions = conditions{} })
			g.follow(m)
			elapse(time.Second)
			g.wantState(m, health.StateStandby)
		}
	})
}

func TestFollowerStopsAcknowledgingBeforeFollowReturns(t *testing.T) {
	withGroup(t, []kind{durableModule}, func(g *group) {
		g.epoch, g.leader = g.epoch+1, g.c
		g.follow(g.b)
		g.b.set(func() { g.want(g.b.server.source == nil, "the server still replicates") })
	})
}

func TestNextAgentLetsFollowerStream(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.replaceAgent(g.b)
		elapse(time.Second)
		g.put("later")
		g.want(g.has(g.b, "later"), "the server no longer replicates")
		g.restart(g.b)
		g.want(!g.b.stored().Orderly, "the unknown exit status of an adopted server counts as an orderly stop")
	})
}

func TestFollowerKeepsDivergedWritesUntilItCanSaveThem(t *testing.T) {
	withGroup(t, []kind{asyncWatchdog, volatileModule}, func(g *group) {
		g.a.set(func() { g.a.isCut, g.a.saveFails = true, true })
		g.put("alone")
		g.elect(g.b, g.a, g.c)
		g.a.set(func() { g.a.isCut = false })
		elapse(2 * defaultUnresponsiveAfter)
		g.want(g.has(g.a, "alone") && len(g.a.keptKeys()) == 0 && hasWarning(g.a, "no space"), "got %+v", g.a.status())

		notified := g.a.notified.Load()
		g.a.set(func() { g.a.saveFails, g.a.cloneTime = false, time.Minute })
		g.await("the report", time.Second, func() bool { return g.a.status().Divergence.SetAside != "" })
		g.want(slices.Contains(g.a.keptKeys(), "alone"), "the write was not kept")
		g.want(g.a.stored().SetAside != "" && g.a.notified.Load() > notified, "the report was not stored and sent")
	})
}

func TestOnlyFollowerThatHasCaughtUpRestartsForSettings(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.c.set(func() { g.c.lags = true })
		g.put("missed")
		g.elect(g.a, g.b, g.c)
		all := []*machine{g.a, g.b, g.c}
		for _, m := range all {
			m.set(func() { m.server.needsRestart, m.starts = true, 0 })
		}
		elapse(5 * time.Second)
		g.world.do(func() {
			starts := []int{g.a.starts, g.b.starts, g.c.starts}
			g.want(slices.Equal(starts, []int{0, 1, 0}) && g.b.toldOrderly, "got the starts %v", starts)
		})
		g.wantState(g.b, health.StateStandby)
	})
}

func TestFollowersWaitWhileRestartsAreDeferred(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		wantStarts := func(want ...int) {
			elapse(5 * time.Second)
			g.world.do(func() {
				starts := []int{g.b.starts, g.c.starts}
				g.want(slices.Equal(starts, want), "got the starts %v, want %v", starts, want)
			})
		}
		for _, m := range []*machine{g.b, g.c} {
			m.agent.Load().DeferRestarts(true)
			m.set(func() { m.server.needsRestart, m.starts = true, 0 })
		}
		wantStarts(0, 0)
		g.b.agent.Load().DeferRestarts(false)
		wantStarts(1, 0)
	})
}

func TestPositionIsStoredWithinASecondOrWarnedAbout(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		repair := g.b.failLedger()
		g.put("later")
		elapse(tasks.UpkeepInterval + followInterval + tasks.Tick)
		g.want(hasWarning(g.b, "cannot store"), "got %q", g.b.warnings())
		repair()
		elapse(tasks.UpkeepInterval + tasks.Tick)
		for _, m := range []*machine{g.a, g.b} {
			got, want := m.stored().Reached, g.a.status().Held.Position
			g.want(got == want && len(m.warnings()) == 0,
				"%s has stored %v, want %v", m.Endpoint, got, want)
		}
	})
}

// The server would keep working in the hidden directory, while the agent reads and writes the mounted one.
func TestFollowerRestartsWhenVolumeIsMountedOverItsFiles(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.put("before")
		elapse(time.Second)
		g.b.set(func() { g.b.starts = 0 })
		const otherLabel = `{"id":"other","epoch":1,"worth":"unique"}`
		_, err := disk.WriteFile(filepath.Join(g.b.dataDir(), ".cairn-label"), otherLabel)
		g.must(err)
		elapse(5 * time.Second)
		g.world.do(func() { g.want(g.b.starts == 1 && !g.b.toldOrderly, "got %d starts, want one", g.b.starts) })
		g.want(strings.Contains(g.b.status().Divergence.SetAside, "mounted"), "got %+v", g.b.status())
		g.wantState(g.b, health.StateStandby)
	})
}

func TestFollowerOutlastsLabelThatCannotBeRead(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		elapse(time.Second)
		g.b.set(func() { g.b.starts = 0 })
		label := filepath.Join(g.b.dataDir(), ".cairn-label")
		g.must(errors.Join(os.Remove(label), os.Mkdir(label, 0o700)))
		elapse(5 * time.Second)
		g.world.do(func() { g.want(g.b.starts == 0, "got %d starts, want none", g.b.starts) })
	})
}
