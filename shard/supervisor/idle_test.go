package supervisor

import (
	"context"
	"maps"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// probingDriver adds Prober to a driver, and counts the calls of Observe.
type probingDriver struct {
	*driver
	seen Observation
}

func (d *probingDriver) Observe(ctx context.Context) (_ Observation, err error) {
	d.seen, err = d.driver.Observe(ctx)
	m := d.agent.machine
	m.set(func() {
		m.observations++
		d.seen.Requests = m.requests
	})
	return d.seen, err
}

func (d *probingDriver) Probe(ctx context.Context) (bool, error) {
	o, err := d.driver.Observe(ctx)
	return o.Position == d.seen.Position && o.Primary == d.seen.Primary && o.Streaming == d.seen.Streaming &&
		maps.Equal(o.Acked, d.seen.Acked), err
}

// withIdleGroup is withGroup for drivers that probe. The test starts just after an observation of the leader.
func withIdleGroup(t *testing.T, test func(*group)) {
	forKinds(t, moduleKinds, func(t *testing.T, k kind) {
		g := newGroup(t, k)
		g.world.probes = true
		g.elect(g.a, g.b, g.c)
		g.put("first")
		elapse(2 * idleInterval)
		before := g.observations(g.a)
		g.await("an observation", 2*idleInterval, func() bool { return g.observations(g.a) > before })
		test(g)
	})
}

func (g *group) observations(m *machine) int {
	defer g.world.lock()()
	return m.observations
}

func TestServerIsObservedRarelyOnlyWhileIdle(t *testing.T) {
	withIdleGroup(t, func(g *group) {
		for _, m := range []*machine{g.a, g.b} {
			before := g.observations(m)
			elapse(10 * idleInterval)
			got := g.observations(m) - before
			g.want(got >= 8 && got <= 11, "got %d observations of an idle server, want about 10", got)
		}
		read := func(times int) {
			for range times {
				g.a.set(func() { g.a.requests++ })
				elapse(tasks.Tick)
			}
		}
		read(int(idleInterval/tasks.Tick) + 1)
		before := g.observations(g.a)
		read(20)
		got := g.observations(g.a) - before
		g.want(got == 20, "got %d observations of a primary with clients, want 20", got)
	})
}

func TestChangeOfIdlePrimaryIsReportedInTime(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*machine)
		within time.Duration
	}{
		"suspended": {func(m *machine) { m.server.suspended = true }, tasks.Tick + 2*silencePoll},
		"busy":      {func(m *machine) { m.server.busy = true }, tasks.Tick + blockedAfter + 2*silencePoll},
		"demoted":   {func(m *machine) { m.server.primary = false }, tasks.Tick + silencePoll},
		"fault":     {func(m *machine) { m.fault = "the disk is full" }, idleInterval + 2*tasks.Tick},
	} {
		t.Run(name, func(t *testing.T) {
			withIdleGroup(t, func(g *group) {
				g.a.set(func() { c.change(g.a) })
				g.await("the report", c.within, func() bool { return g.a.worst().Effect != shard.Notice })
			})
		})
	}
}

func TestIdlePrimaryConfirmsWithoutWaitingForObservation(t *testing.T) {
	withIdleGroup(t, func(g *group) {
		start := time.Now()
		g.must(g.confirm())
		g.want(time.Since(start) < 2*tasks.Tick, "Confirm took %s", time.Since(start))
	})
}
