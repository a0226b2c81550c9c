package simulate

import (
	"fmt"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// convergeRounds is the maximum number of planner runs before the simulation starts; their decisions take effect at
// once. Because a planner examines only part of a large cluster per run, it has converged after convergeIdleRuns runs
// without a decision.
const (
	convergeRounds   = 2000
	convergeIdleRuns = 60
)

// Run simulates a scenario. If planner is nil, it uses allocator.Decide. It returns an error if the scenario is
// invalid, or if the planner makes an invalid decision.
func Run(s *Scenario, planner Planner) (*Result, error) {
	s.assignNodeIDs()
	if err := s.Validate(); err != nil {
		return nil, err
	}
	if planner == nil {
		planner = allocator.Decide
	}
	c := newCluster(s, planner)
	if err := c.converge(); err != nil {
		return nil, err
	}
	c.beginPhase("start")
	for event := 0; ; c.now += s.Step {
		c.expectAt()
		for event < len(s.Events) && c.eventDue(&s.Events[event]) {
			c.expectBefore(event)
			c.applyEvent(&s.Events[event])
			event++
		}
		c.updateHealth()
		c.stepProcesses()
		if err := c.stepMoves(); err != nil {
			return nil, err
		}
		if c.due(s.PlanInterval) {
			if err := c.runPlanners(); err != nil {
				return nil, err
			}
		}
		c.recordWorst()
		if c.finished(event == len(s.Events)) {
			c.expectLast()
			break
		}
	}
	return c.finish(), nil
}

// eventDue reports whether an event is due. An event that waits for an idle cluster is due after settleTimeout at the
// latest.
func (c *cluster) eventDue(e *Event) bool {
	if e.Then {
		return c.idle() || c.now >= c.lastEvent+settleTimeout
	}
	return e.At <= c.now
}

// finished reports whether the run is complete.
func (c *cluster) finished(eventsDone bool) bool {
	if c.scenario.For > 0 {
		return c.now >= c.scenario.For
	}
	last := c.lastEvent
	for _, x := range c.scenario.Expects {
		last = max(last, x.At)
	}
	return eventsDone && c.now >= last && (c.idle() || c.now >= last+settleTimeout)
}

// idle reports whether no work is in progress, and planners have been idle for a while. It is false while a dead node
// has not been declared failed yet, or a slow node has not reached SlowAfter yet, because the planners will then move
// its replicas.
func (c *cluster) idle() bool {
	slowAfter := c.schedulers[0].snapshot.Policy().SlowAfter
	for i := range c.nodes {
		n := &c.nodes[i]
		if n.slow != "" && c.now-n.slowSince < slowAfter+quietPeriod {
			return false
		}
		if !n.alive && n.State != allocator.Failed && n.State != allocator.Left {
			return false
		}
	}
	return len(c.moves) == 0 && len(c.processes) == 0 && c.now-max(c.lastActive, c.lastChange) >= quietPeriod
}

// converge runs the planners until they converge, before the simulation starts. It does nothing if the scenario defines
// the placement.
func (c *cluster) converge() error {
	for _, k := range c.keyspaces {
		if len(k.On) > 0 {
			return nil
		}
	}
	idle := 0
	for round := 0; round < convergeRounds && idle < convergeIdleRuns; round++ {
		before := c.moved + c.transfers
		if err := c.runPlanners(); err != nil {
			return err
		}
		for _, m := range c.moves {
			for i := range m.remaining {
				m.remaining[i] = 0
			}
		}
		if err := c.stepMoves(); err != nil {
			return err
		}
		idle++
		if c.moved+c.transfers > before {
			idle = 0
		}
	}
	c.counters, c.lastActive = counters{}, 0
	clear(c.removed)
	return nil
}

// runPlanners runs every planner, and starts the execution of its decisions.
func (c *cluster) runPlanners() error {
	for i := range c.nodes {
		if n := &c.nodes[i]; n.State == allocator.Suspect || n.slow != "" || n.Disk > 0 && c.due(c.scenario.Sample) {
			c.reportNode(int32(i)) // updates how long it has been suspect or slow, or its disk usage
		}
	}
	for d := range c.schedulers {
		c.plannerRuns++
		snap := c.schedulers[d].snapshot
		c.schedulers[d].trials.Update(base.Instant(c.now))
		unseen := snap.Unprocessed()
		decisions, withheld := c.planner(snap, c.scenario.Seed+c.plannerRuns, c.scenario.Limit)
		c.schedulers[d].blocked = withheld
		if len(withheld) > 0 && c.schedulers[d].trials.IsRunning() {
			c.lastActive = c.now
		}
		if left := snap.Unprocessed(); left > 0 && left < unseen {
			c.lastActive = c.now // the planner examined only part of the changes
		}
		for i := range decisions {
			if err := c.startDecision(int32(d), &decisions[i]); err != nil {
				return fmt.Errorf("at %s: invalid decision for r%d: %w (%s)",
					c.now, decisions[i].Range, err, decisions[i].Reason)
			}
		}
	}
	return nil
}

// updateHealth marks dead nodes as suspect and then as failed, as the leader of `sys` would in a live cluster.
func (c *cluster) updateHealth() {
	for i := range c.nodes {
		n := &c.nodes[i]
		dead := c.now - n.diedAt
		switch {
		case n.alive && n.caughtUpAt > c.now-c.scenario.Step && n.caughtUpAt <= c.now && n.caughtUpAt > 0:
			c.forRangesOn([]int32{int32(i)}, c.reportRange) // the node has caught up in this step
		case n.alive || dead < c.scenario.Suspect:
		case n.State == allocator.Active:
			n.State = allocator.Suspect
			c.reportNode(int32(i))
			c.cancelMovesTo(int32(i))
		case n.State == allocator.Suspect && dead >= c.scenario.Suspect+c.policy.Default.FailedAfter:
			n.State, c.lastChange = allocator.Failed, c.now
			c.reportNode(int32(i))
		}
		if n.State == allocator.Leaving && n.replicas == 0 && n.incoming == 0 {
			n.State = allocator.Left
			c.reportNode(int32(i))
		}
	}
}
