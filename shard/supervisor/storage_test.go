package supervisor

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// group makes the calls of Cairn in an order that a test chooses. Time is virtual.
type group struct {
	*testing.T
	world       *world
	a, b, c     *machine
	members     []shard.Member
	generation  uint64
	epoch       shard.Epoch
	leader      *machine
	lease       atomic.Uint64 // the epoch whose leader may serve, or 0
	handingOver atomic.Bool
}

func TestCopyDoesNothingBeforeItsEpochIsStored(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		defer g.b.failLedger()()
		g.epoch, g.leader = g.epoch+1, g.b
		_, err := g.b.fence(g.Context(), g.epoch)
		g.wantError("Fence", err, "state.json")
		g.wantError("Lead", g.lead(), "state.json")
		g.leader = g.c
		g.wantError("Follow", g.tryFollow(g.b, g.copyFor(g.b)), "state.json")
		g.wantError("SetPaused", g.b.agent.Load().SetPaused(g.Context(), testShard, true), "state.json")
	})
}

func TestCallsOfEarlierEpochChangeNothing(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.elect(g.a, g.b, g.c)
		for _, m := range []*machine{g.a, g.b} {
			s, old, ctx := m.agent.Load(), g.copyFor(m), g.Context()
			old.Epoch--
			_, fenceErr := s.Fence(ctx, testShard, old.Epoch)
			_, yieldErr := s.Yield(ctx, testShard, old.Epoch, g.c.Member)
			prepareErr := s.PrepareYield(ctx, testShard, old.Epoch, g.c.Member)
			for _, err := range []error{
				fenceErr, yieldErr, prepareErr, s.Follow(ctx, old), s.Lead(ctx, old), s.Confirm(ctx, old),
			} {
				g.wantError("a call", err, "epoch 1 has ended")
			}
			g.fence(m, g.epoch) // it arrives after the Lead or Follow of its epoch
		}
		g.put("later")
		g.await("the write to arrive", tasks.Tick, func() bool { return g.has(g.b, "later") })
	})
}

func TestServerIsPromotedOnceInAnEpoch(t *testing.T) {
	for name, event := range map[string]func(*group){
		"crash":         func(g *group) { g.a.crashServer() },
		"killed agent":  func(g *group) { g.replaceAgent(g.a) },
		"stopped agent": func(g *group) { g.restart(g.a) },
		"set aside":     func(g *group) { g.must(g.setAside(g.a)) },
		"failed promotion": func(g *group) {
			g.a.set(func() { g.a.promotionFails = true })
			g.beginEpoch(g.a, g.b, g.c)
			g.wantError("Lead", g.lead(), "promote the server")
			g.a.set(func() { g.a.promotionFails = false })
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, allKinds, func(g *group) {
				g.must(g.lead())
				event(g)
				g.wantError("the repeated Lead", g.lead(), "")
				elapse(10 * latency)
				g.want(!g.isPrimary(g.a), "the server is a primary")
			})
		})
	}
}

func TestServerIsPromotedOnlyWithDataOfItsElection(t *testing.T) {
	for name, event := range map[string]func(*group){
		"older data": func(g *group) { g.b.replaceData(nil) },
		"late Fence": func(g *group) {
			g.b.replaceData(nil)
			g.fence(g.b, g.epoch)
		},
		"unknown position": func(g *group) {
			g.b.set(func() { g.b.losesPosition = true })
			g.b.crashServer()
		},
		"another agent": func(g *group) {
			g.restart(g.b)
			g.b.replaceData(nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, allKinds, func(g *group) {
				g.beginEpoch(g.b, g.a, g.c)
				event(g)
				g.wantError("Lead", g.lead(), "lacks data")
				g.want(!g.isPrimary(g.b), "the server is a primary")
				g.elect(g.b, g.a, g.c) // an election that knows of the loss may choose the copy
			})
		})
	}
}

func TestCopyThatWasElectedAfterALossIsNotPromotedAfterAnother(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.put("second")
		elapse(3 * tasks.UpkeepInterval)
		g.fence(g.b, g.epoch+1) // it copies nothing from now on
		var log []entry
		g.b.set(func() { log = g.b.entries() })
		g.b.replaceData(log[:len(log)-1])
		g.epoch++
		g.beginEpoch(g.b, g.a, g.c)
		g.b.replaceData(nil)
		g.wantError("Lead", g.lead(), "lacks data")
	})
}

// With the last position of the copy, a snapshot would win the election against a copy that has more.
func TestSnapshotWithoutPositionReportsItsOwnAge(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		if !g.a.world.Volatile {
			return // the server reads the position from its log
		}
		g.put("early")
		elapse(3 * tasks.UpkeepInterval)
		early, snapshot := g.b.stored().Reached, filepath.Join(g.b.dir, "snapshot")
		g.must(os.CopyFS(snapshot, os.DirFS(g.b.dataDir())))
		g.put("late")
		elapse(3 * tasks.UpkeepInterval)

		g.b.killAgent()
		g.b.set(func() { g.b.losesPosition = true })
		g.b.crashServer()
		g.must(errors.Join(os.RemoveAll(g.b.dataDir()), os.Rename(snapshot, g.b.dataDir()), g.b.startAgent()))
		held, err := g.b.fence(g.Context(), g.epoch+1)
		g.want(err == nil && held.Async.RolledBack && held.Position == early,
			"got %+v and %v, want %v", held, err, early)
	})
}

func TestCopyIsRolledBackUntilItHasCaughtUp(t *testing.T) {
	for name, c := range map[string]struct {
		event             func(*group)
		durable, volatile bool
	}{
		"stopped agent": {func(g *group) { g.restart(g.b) }, false, false},
		"killed agent":  {func(g *group) { g.replaceAgent(g.b) }, false, false},
		"crash":         {func(g *group) { g.b.crashServer() }, false, true},
		"deleted data":  {func(g *group) { g.b.replaceData(nil) }, true, true},
		"data replaced after an orderly stop": {func(g *group) {
			g.put("last")
			g.restart(g.b)
			log, err := readEntries(g.b.dataDir())
			g.must(err)
			g.b.replaceData(log[:len(log)-1])
		}, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, allKinds, func(g *group) {
				want := c.durable || c.volatile && g.world.Volatile
				g.b.set(func() { g.b.cloneTime = time.Second })
				c.event(g)
				g.b.set(func() { g.b.lags = true })
				g.want(g.fence(g.b, g.epoch+1).Async.RolledBack == want, "want RolledBack %t", want)
				g.elect(g.a, g.b, g.c)
				g.put("missed")
				elapse(3 * time.Second)
				if want { // the mark outlasts an orderly stop
					g.restart(g.b)
					g.follow(g.b)
					elapse(3 * time.Second)
				}
				g.want(g.b.status().Held.Async.RolledBack == want, "while the copy lags, want RolledBack %t", want)
				notified := g.b.notified.Load()
				g.b.set(func() { g.b.lags = false })
				g.await("the copy to catch up", 2*time.Second,
					func() bool { return !g.b.status().Held.Async.RolledBack })
				g.want(!want || g.b.notified.Load() > notified, "Cairn was not notified")
			})
		})
	}
}

func TestStatusOfCrashedVolatileCopyIsRolledBackAtOnce(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.a.crashServer()
		g.want(g.a.status().Held.Async.RolledBack == g.world.Volatile, "got %+v", g.a.status().Held)
	})
}

func TestLostCopyDoesNotCountBeforeItsCloneHasEnded(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.must(g.setAside(g.b))
		g.b.set(func() { g.b.cloneTime = time.Minute })
		lost := g.copyFor(g.b)
		lost.Lost = true
		g.must(g.tryFollow(g.b, lost))
		elapse(30 * time.Second)
		g.wantState(g.b, health.StateCloning)
		g.want(!g.b.status().Held.Whole && len(g.b.warnings()) == 0, "got %+v", g.b.status())
		g.restart(g.b)
		held, err := g.b.fence(g.Context(), g.epoch+1)
		g.must(err)
		if g.world.Volatile {
			g.want(held.Async.RolledBack, "Fence: got %+v", held)
			return
		}
		g.want(!held.Whole && held.Position == g.a.status().Held.Position, "Fence: got %+v", held)
		g.beginEpoch(g.b, g.a, g.c)
		g.wantError("Lead", g.lead(), "was lost")
	})
}

func TestSlowLoadOutlastsFenceAndDoesNotDelayStatus(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.restart(g.b)
		g.b.set(func() { g.b.loadTime, g.b.starts = time.Minute, 0 })
		start := time.Now()
		time.AfterFunc(time.Second, func() {
			g.b.status()
			g.b.require(time.Since(start) == time.Second, "Status has waited")
		})
		_, err := g.b.fence(g.Context(), g.epoch+1)
		g.wantError("Fence", err, "loads its data")
		elapse(10 * time.Second)
		g.wantState(g.b, health.StateUnresponsive)
		unfit := g.b.status().Conditions.Reason(shard.Unfit)
		g.want(strings.Contains(unfit, "does not answer"), "got %+v", g.b.status())
		elapse(time.Minute)
		held := g.fence(g.b, g.epoch+1)
		g.want(held.Whole && !held.Async.RolledBack && held.Position == g.a.status().Held.Position, "got %+v", held)
		g.b.set(func() { g.want(g.b.starts == 1 && g.b.toldOrderly, "want one start, after an orderly stop") })
		g.wantState(g.b, health.StateFenced)
	})
}

func TestFenceReportsServerThatExits(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.restart(g.b)
		g.b.set(func() { g.b.startFails = true })
		_, err := g.b.fence(g.Context(), g.epoch+1)
		g.wantError("Fence", err, "exit status 1")
		g.wantState(g.b, health.StateStopped)
	})
}

func TestServerThatCannotSaveIsNeitherKilledNorMoved(t *testing.T) {
	withGroup(t, []kind{volatileModule, volatileWatchdog}, func(g *group) {
		g.a.set(func() { g.a.saveFails = true })
		g.wantError("SetAside", g.setAside(g.a), "has not saved")
		g.wantError("Drop", g.drop(g.a), "has not saved")
		time.AfterFunc(2*defaultUnresponsiveAfter, func() {
			g.a.require(hasWarning(g.a, "has not saved its data"), "got %q", g.a.warnings())
		})
		g.wantError("Close", g.a.stopAgent(time.Minute), "has not exited")
		g.want(g.has(g.a, "first") && g.kills(g.a) == 0 && !g.a.stored().Orderly, "the server has not survived")

		time.AfterFunc(time.Minute, func() { g.b.set(func() { g.b.saveFails = false }) })
		g.b.set(func() { g.b.saveFails = true })
		g.must(g.b.stopAgent(2 * time.Minute))
		g.want(g.has(g.b, "first") && g.b.stored().Orderly, "the request to exit was not repeated")
	})
}

func TestDropKeepsWritesThatOnlyThisCopyHas(t *testing.T) {
	for name, event := range map[string]func(*group){
		"fenced":       func(g *group) { g.fence(g.a, g.epoch+1) },
		"killed agent": func(g *group) { g.replaceAgent(g.a) },
		"cannot reach its leader": func(g *group) {
			g.elect(g.b, g.a, g.c)
			elapse(time.Minute)
		},
		"blocked as the leader": func(g *group) {
			g.a.set(func() { g.a.server.suspended = true })
			g.await("the report", time.Minute, func() bool { return g.a.worst().Effect == shard.Blocked })
			g.a.set(func() { g.a.server.suspended = false })
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, []kind{asyncWatchdog, volatileModule}, func(g *group) {
				g.elect(g.a, g.b, g.c)
				g.a.set(func() { g.a.isCut = true })
				g.put("alone")
				event(g)
				g.must(g.drop(g.a))
				g.want(slices.Contains(g.a.keptKeys(), "alone"), "the write was deleted")
				g.want(g.a.status().Held.Missing && !g.runs(g.a), "the copy remains")
			})
		})
	}
}

func TestDropDeletesRedundantCopyAndItsEpoch(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.yield(g.b)
		for _, m := range []*machine{g.a, g.c} {
			g.must(g.drop(m))
			g.want(disk.IsEmpty(m.dataDir()) && len(m.keptKeys()) == 0 && !g.runs(m), "%s has data left", m.Endpoint)
			g.want(*m.stored() == ledger{}, "%s has kept its state", m.Endpoint)
		}
		g.elect(g.b, g.a)
		g.want(g.fence(g.c, 1).Missing, "the dropped copy has returned")
	})
}

func TestSetAsideKeepsMemoryAndEpoch(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.fence(g.b, g.epoch+1)
		g.must(g.setAside(g.b))
		g.want(slices.Contains(g.b.keptKeys(), "first") && !g.runs(g.b), "the data was not kept")
		g.restart(g.b)
		_, err := g.b.fence(g.Context(), g.epoch)
		g.wantError("Fence", err, "has ended")
		g.want(g.fence(g.b, g.epoch+1).Missing, "the copy remains")
	})
}

func TestPausedCopyIsNeitherStartedNorStopped(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		for _, m := range []*machine{g.a, g.b, g.c} {
			g.must(m.agent.Load().SetPaused(g.Context(), testShard, true))
		}
		g.b.crashServer()
		elapse(10 * time.Second)
		g.want(!g.runs(g.b) && hasWarning(g.b, "paused"), "got %+v", g.b.status())
		g.must(g.b.agent.Load().SetPaused(g.Context(), testShard, false))
		g.await("a restart", time.Second, func() bool { return g.runs(g.b) })
		g.restart(g.c)
		g.restart(g.a)
		g.want(g.runs(g.c) && !g.runs(g.a), "want only the follower to outlast its agent")
		_, err := g.a.fence(g.Context(), g.epoch+1)
		g.wantError("Fence", err, "paused")
	})
}

func TestCopiesDescribeTheirRoles(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		const primary = "db1:7003"
		route := func(m *machine) Route { return m.agent.Load().Routes()[0] }
		g.wantState(g.a, health.StatePrimary)
		g.wantState(g.b, health.StateStandby)
		g.want(route(g.a).Primary == primary && route(g.b).Primary == primary && len(route(g.b).Voters) == 3,
			"got the routes %+v and %+v", route(g.a), route(g.b))
		g.want(g.a.status().Connection == "test://db1:7000" && g.b.status().Connection == "", "want one connection")

		g.members[2].Voter, g.members[2].Observer = false, true
		g.follow(g.c)
		g.wantState(g.c, health.StateObserver)
		g.want(len(route(g.c).Voters) == 2, "got the route %+v", route(g.c))

		g.c.set(func() { g.c.lags = true })
		notified := g.a.notified.Load()
		g.put("missed")
		elapse(caughtUpWithin + time.Second)
		want := []shard.Follower{{Replica: 2, CaughtUp: true}, {Replica: 3, BytesLeft: 1}}
		g.want(slices.Equal(g.a.status().Followers, want), "got the followers %+v", g.a.status().Followers)
		g.want(g.a.notified.Load() > notified, "Cairn was not notified")
		g.want(g.c.agent.Load().Reports()[0].LagBytes == 1, "got %+v", g.c.agent.Load().Reports())
		g.want(g.c.status().Held.Async.Heard == g.a.status().Held.Position, "got %+v", g.c.status().Held)

		g.c.set(func() { g.c.isCut = true })
		elapse(followInterval + tasks.Tick)
		g.wantState(g.c, health.StateConnecting)
		g.lease.Store(0)
		g.wantState(g.a, health.StatePromoting)
		g.want(route(g.a).Primary == "" && route(g.c).Primary == "", "a primary is still named")
	})
}

// forKinds runs a test in virtual time for each kind of database.
func forKinds(t *testing.T, kinds []kind, test func(*testing.T, kind)) {
	for _, k := range kinds {
		t.Run(k.name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { test(t, k) }) })
	}
}

// withGroup runs a test on a group that the machine a leads. All copies have the key "first", and have stored that.
func withGroup(t *testing.T, kinds []kind, test func(*group)) {
	forKinds(t, kinds, func(t *testing.T, k kind) {
		g := newGroup(t, k)
		g.elect(g.a, g.b, g.c)
		g.put("first")
		elapse(2*tasks.UpkeepInterval + tasks.Tick/2)
		test(g)
	})
}

// elapse advances the virtual time, and lets all goroutines do what is due.
func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func newGroup(t *testing.T, k kind) *group {
	w := newWorld(t, k)
	all := w.addMachines()
	return &group{T: t, world: w, a: all[0], b: all[1], c: all[2], members: membersOf(all), generation: 1}
}

func (g *group) copyFor(m *machine) shard.Copy {
	epoch, leads := g.epoch, m == g.leader
	hasLease := func() bool { return leads && g.lease.Load() == uint64(epoch) }
	return shard.Copy{
		ID:            testShard,
		Replica:       m.Replica,
		Epoch:         epoch,
		Leader:        g.leader.Member,
		Members:       slices.Clone(g.members),
		Generation:    g.generation,
		Mode:          shard.Mode{Async: g.world.async},
		Leads:         hasLease,
		HasLease:      hasLease,
		Server:        shard.ServerInfo{HandingOver: g.handingOver.Load},
		FailoverAfter: func() time.Duration { return failoverAfter },
		Notify:        func() { m.notified.Add(1) },
	}
}

// beginEpoch starts the next epoch, but does not call Lead.
func (g *group) beginEpoch(leader *machine, followers ...*machine) {
	g.Helper()
	g.lease.Store(0)
	g.epoch, g.leader = g.epoch+1, leader
	g.fence(leader, g.epoch)
	for _, m := range followers {
		g.follow(m)
	}
}

func (g *group) elect(leader *machine, followers ...*machine) {
	g.Helper()
	g.beginEpoch(leader, followers...)
	g.must(g.lead())
	g.handingOver.Store(false)
	g.lease.Store(uint64(g.epoch))
	elapse(2 * watchdogInterval) // so that a watchdog sees the lease
}

func (g *group) fence(m *machine, e shard.Epoch) shard.Held {
	g.Helper()
	held, err := m.fence(g.Context(), e)
	g.must(err)
	return held
}

func (g *group) lead() error {
	return g.call(g.leader, func(ctx context.Context, s *Storage) error { return s.Lead(ctx, g.copyFor(g.leader)) })
}

func (g *group) confirm() error {
	return g.call(g.leader, func(ctx context.Context, s *Storage) error { return s.Confirm(ctx, g.copyFor(g.leader)) })
}

func (g *group) follow(m *machine) {
	g.Helper()
	g.must(g.tryFollow(m, g.copyFor(m)))
}

func (g *group) tryFollow(m *machine, c shard.Copy) error {
	return g.call(m, func(ctx context.Context, s *Storage) error { return s.Follow(ctx, c) })
}

func (g *group) yield(to *machine) shard.Position {
	g.Helper()
	at, err := g.tryYield(to)
	g.must(err)
	return at
}

func (g *group) tryYield(to *machine) (at shard.Position, _ error) {
	g.handingOver.Store(true)
	g.lease.Store(0)
	err := g.call(g.leader, func(ctx context.Context, s *Storage) (err error) {
		at, err = s.Yield(ctx, testShard, g.epoch, to.Member)
		return err
	})
	return at, err
}

func (g *group) drop(m *machine) error {
	return g.call(m, func(ctx context.Context, s *Storage) error { return s.Drop(ctx, testShard) })
}

func (g *group) setAside(m *machine) error {
	return g.call(m, func(ctx context.Context, s *Storage) error { return s.SetAside(ctx, testShard, nil /* note */) })
}

func (g *group) call(m *machine, f func(context.Context, *Storage) error) error {
	return m.call(g.Context(), 20*time.Second, f)
}

func (g *group) put(key string) {
	g.Helper()
	g.must(g.tryPut(key))
}

func (g *group) tryPut(key string) error {
	ctx, cancel := context.WithTimeout(g.Context(), 2*time.Second)
	defer cancel()
	return g.leader.Put(ctx, testShard, key, key)
}

// restart stops an agent in an orderly way, and starts the next one.
func (g *group) restart(m *machine) {
	g.Helper()
	g.must(m.stopAgent(time.Minute))
	g.must(m.startAgent())
}

// replaceAgent kills an agent, and starts the next one.
func (g *group) replaceAgent(m *machine) {
	g.Helper()
	m.killAgent()
	g.must(m.startAgent())
}

func (g *group) has(m *machine, key string) bool {
	defer g.world.lock()()
	return hasKey(m.entries(), key)
}

func (g *group) runs(m *machine) bool {
	defer g.world.lock()()
	return m.server.runs()
}

func (g *group) isPrimary(m *machine) bool {
	defer g.world.lock()()
	return m.server.runs() && m.server.primary
}

func (g *group) kills(m *machine) int {
	defer g.world.lock()()
	return m.kills
}

// await returns how long it has taken until a condition holds.
func (g *group) await(what string, limit time.Duration, holds func() bool) time.Duration {
	g.Helper()
	start := time.Now()
	for !holds() {
		if time.Since(start) > limit {
			g.Fatalf("waiting for %s: it has not happened within %s", what, limit)
		}
		elapse(10 * time.Millisecond)
	}
	return time.Since(start)
}

func (g *group) must(err error) {
	g.Helper()
	if err != nil {
		g.Fatal(err)
	}
}

func (g *group) want(ok bool, format string, args ...any) {
	g.Helper()
	if !ok {
		g.Errorf(format, args...)
	}
}

func (g *group) wantError(call string, err error, text string) {
	g.Helper()
	g.want(err != nil && strings.Contains(err.Error(), text), "%s: got %v, want an error with %q", call, err, text)
}

func (g *group) wantState(m *machine, want string) {
	g.Helper()
	got := m.agent.Load().Reports()[0].State
	g.want(got == want, "%s: got the state %s, want %s", m.Endpoint, got, want)
}

func hasWarning(m *machine, text string) bool {
	return slices.ContainsFunc(m.warnings(), func(w string) bool { return strings.Contains(w, text) })
}

func (m *machine) failure() string { return m.status().Conditions.Reason(shard.Down) }

func (m *machine) warnings() []string { return m.status().Conditions.Warnings() }
