package supervisor

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

var (
	watchdogKinds = []kind{durableWatchdog, asyncWatchdog, volatileWatchdog}
	moduleKinds   = []kind{durableModule, volatileModule}
)

func TestFailureOfPrimaryIsReportedInTime(t *testing.T) {
	for name, c := range map[string]struct {
		event func(*server)
		text  string
	}{
		"crash":   {func(s *server) { s.exit(errDiskFull) }, "has exited"},
		"demoted": {func(s *server) { s.primary = false }, "has become a replica"},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, allKinds, func(g *group) {
				defer g.a.failLedger()() // the report must not need the disk
				notified := g.a.notified.Load()
				g.a.set(func() { c.event(g.a.server) })
				took := g.await("the failure", 2*tasks.Tick, func() bool { return g.a.failure() != "" })
				g.want(name != "crash" || took < tasks.Tick/10, "got a failure after %s", took)
				g.want(strings.Contains(g.a.failure(), c.text), "got %q", g.a.failure())
				g.want(g.a.notified.Load() > notified && g.kills(g.a) == 0, "want a notification before the clean-up")
				g.wantError("Confirm", g.confirm(), c.text)

				elapse(time.Minute)
				g.want(g.kills(g.a) == 0, "the server was killed %d times", g.kills(g.a))
				g.want(name != "crash" || !g.runs(g.a), "the server was restarted without a call")
			})
		})
	}
}

func TestOnlyNextEpochClearsFailure(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.a.crashServer()
		elapse(tasks.Tick)
		g.fence(g.a, g.epoch)
		g.want(g.a.failure() != "", "a late Fence has hidden the failure")
		g.fence(g.a, g.epoch+1)
		g.want(g.a.failure() == "", "got %q after the next Fence", g.a.failure())
	})
}

func TestShortSilenceIsNoFailure(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		for range 3 {
			g.a.set(func() { g.a.server.suspended = true })
			elapse(failoverAfter - 2*tasks.Tick)
			g.a.set(func() { g.a.server.suspended = false })
			elapse(time.Second)
		}
		g.put("later")
		g.wantState(g.a, health.StatePrimary)
	})
}

func TestLateLeaseIsLeftToModule(t *testing.T) {
	withGroup(t, moduleKinds, func(g *group) {
		g.lease.Store(0)
		elapse(time.Second)
		g.lease.Store(uint64(g.epoch))
		g.put("later")
	})
}

func TestWatchdogFencesPrimaryWithoutLease(t *testing.T) {
	for name, event := range map[string]func(*group){
		"lease ends": func(*group) {},
		"suspended":  func(g *group) { g.a.set(func() { g.a.server.suspended = true }) },
		"next agent": func(g *group) { g.replaceAgent(g.a) },
		"Fence cannot store its epoch": func(g *group) {
			g.a.failLedger()
			_, err := g.a.fence(g.Context(), g.epoch+1)
			g.wantError("Fence", err, "state.json")
		},
		"Fence is cancelled": func(g *group) {
			ctx, cancel := context.WithTimeout(g.Context(), latency/2)
			defer cancel()
			_, err := g.a.fence(ctx, g.epoch+1)
			g.wantError("Fence", err, "")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, watchdogKinds, func(g *group) {
				g.lease.Store(0)
				event(g)
				limit, kills := 2*watchdogInterval, 0
				if name == "suspended" {
					limit, kills = 3*watchdogInterval+detachTimeout, 1
				}
				g.await("the end of writes", limit, func() bool { return !g.isPrimary(g.a) })
				g.want(g.kills(g.a) == kills, "the server was killed %d times, want %d", g.kills(g.a), kills)
			})
		})
	}
}

func TestWatchdogResumesIfLeaseReturnsWithinFailoverAfter(t *testing.T) {
	withGroup(t, watchdogKinds, func(g *group) {
		for range 3 {
			g.lease.Store(0)
			elapse(2 * watchdogInterval)
			g.wantError("a write without a lease", g.tryPut("unleased"), "does not serve")
			elapse(failoverAfter - tasks.Tick)
			g.lease.Store(uint64(g.epoch))
			elapse(2 * watchdogInterval)
			g.put("later")
			g.must(g.confirm())
		}
		g.lease.Store(0)
		g.await("the failure", failoverAfter+tasks.Tick, func() bool { return g.a.failure() != "" })
		g.lease.Store(uint64(g.epoch))
		elapse(time.Second)
		g.want(!g.isPrimary(g.a), "the server was promoted after its failure")
	})
}

func TestWatchdogSparesBusyPrimaryWhoseLeaseReturns(t *testing.T) {
	withGroup(t, watchdogKinds, func(g *group) {
		g.a.set(func() { g.a.server.busy = true })
		g.lease.Store(0)
		elapse(detachTimeout / 2)
		g.lease.Store(uint64(g.epoch))
		elapse(10 * time.Second)
		g.a.set(func() { g.a.server.busy = false })
		elapse(time.Second)
		g.put("later")
	})
}

func TestWatchdogAwaitsFirstLeaseFromEndOfLead(t *testing.T) {
	forKinds(t, watchdogKinds, func(t *testing.T, k kind) {
		g := newGroup(t, k)
		g.b.cloneTime = 8 * time.Second
		g.beginEpoch(g.a, g.b)
		start := time.Now()
		g.must(g.lead())
		// An asynchronous primary acknowledges writes meanwhile, so its wait must be short.
		g.want(time.Since(start) < time.Second == k.async, "Lead has taken %s", time.Since(start))
		took := g.await("the end of writes", firstLeaseTimeout+tasks.Tick, func() bool { return !g.isPrimary(g.a) })
		g.want(took > firstLeaseTimeout-tasks.Tick && g.a.failure() != "",
			"got %+v after %s", g.a.status(), took)
	})
}

func TestWatchdogExpectsYieldAfterLeaseHasEndedForHandOver(t *testing.T) {
	withGroup(t, watchdogKinds, func(g *group) {
		g.handingOver.Store(true)
		g.lease.Store(0)
		g.await("the end of writes", 2*watchdogInterval, func() bool { return !g.isPrimary(g.a) })
		took := g.await("the failure", yieldWait+tasks.Tick, func() bool { return g.a.failure() != "" })
		g.want(took > yieldWait-tasks.Tick, "got a failure after %s", took)
	})
}

func TestConfirmWaitsForMajorityWithLatestWrite(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.world.do(func() { g.b.lags, g.c.lags = true, true })
		go func() { _ = g.tryPut("latest") }()
		elapse(latency)
		g.wantError("Confirm", g.confirm(), "deadline")
		g.c.set(func() { g.c.lags = false })
		g.must(g.confirm())
	})
}

func TestConfirmNeedsConnectedFollowerEvenForEmptyLog(t *testing.T) {
	forKinds(t, []kind{volatileModule}, func(t *testing.T, k kind) {
		g := newGroup(t, k)
		g.elect(g.a)
		g.wantError("Confirm", g.confirm(), "deadline")
		g.follow(g.b)
		g.must(g.confirm())
	})
}

func TestFormerVoterCannotAcknowledgeAfterConfirm(t *testing.T) {
	for name, hidesMembers := range map[string]bool{"Synchronous": false, "Driver": true} {
		t.Run(name, func(t *testing.T) {
			forKinds(t, []kind{durableWatchdog}, func(t *testing.T, k kind) {
				g := newGroup(t, k)
				g.world.hidesMembers = hidesMembers
				g.elect(g.a, g.b, g.c)
				late := g.copyFor(g.a)
				g.generation++
				g.must(g.confirm())
				g.members = g.members[:2]
				g.generation++
				if hidesMembers {
					g.wantError("Confirm", g.confirm(), "voters have changed")
					g.elect(g.a, g.b, g.c)
				}
				g.must(g.confirm())
				_ = g.call(g.a, func(ctx context.Context, s *Storage) error { return s.Confirm(ctx, late) })
				g.b.set(func() { g.b.lags = true })
				g.wantError("a write", g.tryPut("later"), "deadline")
			})
		})
	}
}

func TestYieldReturnsWhenSuccessorHasAllWrites(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.b.set(func() { g.b.lags = true })
		g.put("last")
		_, err := g.tryYield(g.b)
		g.wantError("Yield", err, "has not received")
		g.want(!g.isPrimary(g.a), "the server is still a primary")
		g.b.set(func() { g.b.lags = false })
		at := g.yield(g.b)
		g.want(g.has(g.b, "last") && g.fence(g.b, g.epoch+1).Position == at, "the successor is not at %v", at)
	})
}

func TestOnlyIntactLeaderYields(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		_, err := g.b.agent.Load().Yield(g.Context(), testShard, g.epoch, g.c.Member)
		g.wantError("Yield on a follower", err, "does not lead")
		g.a.replaceData(nil)
		g.b.replaceData(nil)
		g.fence(g.a, g.epoch)
		_, err = g.tryYield(g.b)
		g.wantError("Yield after a loss", err, "")
	})
}

func TestHandOverToSilentServerDoesNotStopLeader(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		prepare := func(to *machine) error {
			return g.a.agent.Load().PrepareYield(g.Context(), testShard, g.epoch, to.Member)
		}
		g.b.set(func() { g.b.server.suspended = true })
		g.wantError("PrepareYield", prepare(g.b), "cannot take over")
		g.must(prepare(g.c))
		g.put("later")
	})
}

// A Yield that times out ends the epoch, so clients would wait for a failover.
func TestHandOverToServerThatDoesNotReplicateDoesNotStopLeader(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.fence(g.b, g.epoch+1)
		elapse(2 * tasks.Tick)
		err := g.a.agent.Load().PrepareYield(g.Context(), testShard, g.epoch, g.b.Member)
		g.wantError("PrepareYield", err, "has not caught up")
		g.put("later")
	})
}

func TestLeaderWithFaultIsBlockedAndKeepsItsRole(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.a.set(func() { g.a.fault = "disk full" })
		elapse(10 * time.Second)
		worst := g.a.worst()
		g.want(worst.Effect == shard.Blocked && worst.Text == "disk full" && g.isPrimary(g.a), "got %+v", worst)
		g.fence(g.a, g.epoch+1)
		g.want(g.a.worst().Effect == shard.Unfit, "after Fence: got %+v", g.a.worst())
	})
}

func TestCopyWithFaultStandsBackAfterFailedPromotion(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.b.set(func() { g.b.hiddenFault, g.b.promotionFails = "disk full", true })
		g.beginEpoch(g.b, g.a, g.c)
		g.wantError("Lead", g.lead(), "promote the server")
		_, err := g.b.fence(g.Context(), g.epoch+1)
		g.wantError("Fence", err, "disk full")
	})
}
