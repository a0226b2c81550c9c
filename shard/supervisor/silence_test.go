package supervisor

import (
	"context"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/routing"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestSilentPrimaryIsBlockedAndKeepsItsRole(t *testing.T) {
	for name, c := range map[string]struct {
		set    func(s *server, isSilent bool)
		within time.Duration
	}{
		"suspended": {func(s *server, isSilent bool) { s.suspended = isSilent }, tasks.Tick + 2*silencePoll},
		"busy":      {func(s *server, isSilent bool) { s.busy = isSilent }, tasks.Tick + blockedAfter + 2*silencePoll},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, allKinds, func(g *group) {
				defer g.a.failLedger()() // the report must not need the disk
				notified := g.a.notified.Load()
				g.a.set(func() { c.set(g.a.server, true) })
				g.await("the report", c.within, func() bool { return g.a.worst().Effect == shard.Blocked })
				g.want(g.a.notified.Load() > notified, "Cairn was not notified")
				for range 12 {
					worst := g.check(g.a).Worst()
					g.want(worst.Effect == shard.Blocked && worst.Busy == (name == "busy"), "got %+v", worst)
					elapse(5 * time.Second)
				}
				managed, err := g.a.agent.Load().copyOf(testShard)
				g.must(err)
				role := routedCopy{managed}.ObserveRole(routing.RolePrimary)
				g.want(role == routing.RolePrimary, "the router got the role %v", role)
				g.a.set(func() { c.set(g.a.server, false) })
				g.await("the end of the report", time.Second, func() bool { return g.a.worst().Effect == shard.Notice })
				g.put("later")
			})
		})
	}
}

func TestPrimaryThatStopsWorkingIsNoLongerBusy(t *testing.T) {
	withGroup(t, moduleKinds, func(g *group) {
		g.a.set(func() { g.a.server.busy = true })
		elapse(3 * time.Second)
		notified := g.a.notified.Load()
		g.a.set(func() { g.a.server.suspended = true })
		elapse(2 * tasks.Tick)
		worst := g.a.worst()
		g.want(worst.Effect == shard.Blocked && !worst.Busy && g.a.notified.Load() > notified, "got %+v", worst)
	})
}

func TestEndlessCommandIsInterruptedBeforeCairnLosesPatience(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		for _, m := range []*machine{g.a, g.b} {
			m.runCommand(false /* writes */)
			took := g.await("the interruption", shard.BusyPatience-3*time.Second, m.answers)
			g.want(took > shard.BusyPatience/2, "the command was interrupted after only %s", took)
			elapse(time.Second)
		}
		g.put("later")
	})
}

func TestCommandOfFollowerDoesNotHoldUpElection(t *testing.T) {
	withGroup(t, allKinds, func(g *group) {
		g.b.runCommand(false /* writes */)
		g.fence(g.b, g.epoch+1)
	})
}

func TestSeriesOfLongCommandsShowsProgress(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.a.runCommand(false /* writes */)
		for want := range int64(10) {
			elapse(12 * time.Second)
			worst := g.a.worst()
			g.want(worst.Busy && worst.Done == want, "got %+v after %d commands", worst, want)
			g.a.set(func() { g.a.server.finished++ })
		}
	})
}

func TestPrimaryInEndlessWriteIsKilledOnlyAfterItWasDeposed(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.a.runCommand(true /* writes */)
		elapse((busyFactor + 2) * defaultUnresponsiveAfter)
		g.want(g.kills(g.a) == 0 && g.a.worst().Effect == shard.Blocked, "got %+v, or a kill", g.a.worst())
		g.elect(g.b, g.a, g.c)
		g.await("the kill", 2*time.Second, func() bool { return g.kills(g.a) == 1 })
		elapse(5 * time.Second)
		g.put("later")
		g.await("the write to arrive", time.Second, func() bool { return g.has(g.a, "later") })
	})
}

func TestPrimaryInLongWriteIsNotKilledBeforeItHasSuccessor(t *testing.T) {
	withGroup(t, []kind{volatileModule}, func(g *group) {
		g.a.runCommand(true /* writes */)
		ctx, cancel := context.WithTimeout(g.Context(), 2*time.Second)
		defer cancel()
		_, _ = g.a.agent.Load().Fence(ctx, testShard, g.epoch+1) // the server cannot answer
		elapse(2 * interruptAfter)
		g.want(g.kills(g.a) == 0, "the server was killed, although no other copy leads")
	})
}

func TestDeposedPrimaryGetsTimeToFinishItsCommand(t *testing.T) {
	const long = busyFactor * defaultUnresponsiveAfter
	for name, c := range map[string]struct {
		event  func(*group)
		spared time.Duration
	}{
		"deposed early": {func(g *group) { g.a.runCommand(true /* writes */) }, interruptAfter},
		"stuck right after its promotion": {func(g *group) {
			g.elect(g.a)
			g.a.runCommand(true /* writes */)
		}, interruptAfter},
		"has the only copy of a write": {func(g *group) {
			g.a.set(func() { g.a.isCut = true })
			g.put("alone")
			elapse(time.Second)
			g.a.runCommand(true /* writes */)
		}, long},
		"does not answer the driver": {func(g *group) { g.a.set(func() { g.a.server.busy = true }) }, long},
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, []kind{volatileModule}, func(g *group) {
				c.event(g)
				g.elect(g.b, g.a, g.c)
				elapse(c.spared - 5*time.Second)
				g.want(g.kills(g.a) == 0, "the server was killed early")
				g.await("the kill", 10*time.Second, func() bool { return g.kills(g.a) == 1 })
			})
		})
	}
}

// runCommand starts a command that does not end, during which the server refuses requests.
func (m *machine) runCommand(writes bool) {
	m.set(func() {
		m.server.busy = true
		m.server.hasWritten = writes
		m.server.finished = 1
	})
}

func (m *machine) answers() bool {
	defer m.world.lock()()
	return m.server.answers()
}

// Cairn ends the epoch of a hung primary even if no other copy could take over. That helps only if the server answers
// Fence at last.
func TestHungPrimaryIsRevivedForElection(t *testing.T) {
	for name, hang := range map[string]func(*server){
		"suspended":  func(s *server) { s.suspended = true },
		"deadlocked": func(s *server) { s.deadlocked = true },
	} {
		t.Run(name, func(t *testing.T) {
			withGroup(t, moduleKinds, func(g *group) {
				g.put("before")
				g.a.set(func() { hang(g.a.server) })
				elapse(shard.BusyPatience)
				var err error
				for range 10 {
					ctx, cancel := context.WithTimeout(g.Context(), 2*time.Second)
					_, err = g.a.agent.Load().Fence(ctx, testShard, g.epoch+1)
					cancel()
					if err == nil {
						break
					}
				}
				if name == "deadlocked" && g.world.Volatile {
					g.want(g.kills(g.a) == 0, "a server that may have the only copy of the data was killed")
					return
				}
				g.must(err)
				g.want(g.has(g.a, "before"), "the server has lost a write")
			})
		})
	}
}
