package simulate

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
)

// applyEvent executes an event, or starts it if it takes time.
func (c *cluster) applyEvent(e *Event) {
	c.beginPhase(e.Text)
	c.lastEvent, c.lastChange = c.now, c.now
	switch e.Kind {
	case EventAdd:
		for i := range e.Add {
			c.addNode(&e.Add[i])
		}
	case EventNodes:
		c.changeNodes(e.Verb, c.selectNodes(e.Nodes))
	case EventRolling:
		c.processes = append(c.processes, &rollingRestart{nodes: c.selectNodes(e.Nodes), down: e.Down})
	case EventHot:
		h := &hotSpot{
			keyspace: c.keyspace(e.Keyspace),
			every:    e.Every,
			share:    e.Share,
			next:     c.now,
			group:    -1,
			until:    -1,
		}
		if e.For > 0 {
			h.until = c.now + e.For
		}
		c.processes = append(c.processes, h)
	case EventLoad:
		k := c.keyspace(e.Keyspace)
		for i := range c.groups {
			if c.groups[i].keyspace == k {
				c.change(int32(i), func(g *group) { g.baseLoad *= e.Factor; g.load *= e.Factor })
			}
		}
	case EventKeyspace:
		k := &c.keyspaces[c.keyspace(e.Keyspace)]
		for _, kv := range e.Set {
			_ = applyPlacement(&k.Placement, kv) // the parser has validated it
		}
		c.policy.Keyspaces[k.ID] = k.Placement
		c.reportPolicy()
		c.updateAllFlags()
	case EventPolicy:
		_ = applyPolicy(&c.policy, e.Set) // the parser has validated the settings
		c.reportPolicy()
	}
}

func (c *cluster) keyspace(name string) int32 {
	return int32(slices.IndexFunc(c.keyspaces, func(k Keyspace) bool { return k.Name == name }))
}

// selectNodes returns the nodes that match any selector. Without selectors, it returns all nodes that take part in
// balancing.
func (c *cluster) selectNodes(selection []Selector) (out []int32) {
	for i := range c.nodes {
		n := &c.nodes[i]
		if len(selection) == 0 && n.inBalancePool() ||
			slices.ContainsFunc(selection, func(w Selector) bool { return w.selects(&n.Node) }) {
			out = append(out, int32(i))
		}
	}
	return out
}

func (c *cluster) changeNodes(verb NodeVerb, nodes []int32) {
	for _, i := range nodes {
		n := &c.nodes[i]
		switch verb {
		case VerbFail:
			n.alive, n.diedAt = false, c.now
		case VerbRecover:
			n.alive, n.caughtUpAt = true, c.now+c.scenario.CatchUp
			if n.State == allocator.Suspect || n.State == allocator.Failed {
				n.State = allocator.Active
			}
		case VerbDrain:
			n.Draining, n.Cordoned = true, true
		case VerbUndrain:
			n.Draining, n.Cordoned = false, false
		case VerbCordon:
			n.Cordoned = true
		case VerbUncordon:
			n.Cordoned = false
		case VerbDecommission:
			n.State = allocator.Leaving
		case VerbRecommission:
			n.State = allocator.Active
		case VerbSlow:
			if n.slow == "" {
				n.slow, n.slowSince = "high disk latency", c.now
			}
		case VerbWell:
			n.slow = ""
		}
		c.reportNode(i)
	}
	if verb == VerbFail || verb == VerbRecover {
		c.forRangesOn(nodes, func(i int32) {
			c.elect(i, -1 /* no preferred leader */)
			c.updateFlags(i)
			c.reportRange(i)
		})
	}
}

// process is an event that takes time. step reports whether it has ended.
type process interface {
	step(c *cluster) (over bool)
}

func (c *cluster) stepProcesses() {
	c.processes = slices.DeleteFunc(c.processes, func(p process) bool {
		c.lastActive = c.now
		return p.step(c)
	})
	for k := range c.keyspaces {
		if noise := c.keyspaces[k].Noise; noise > 0 && c.due(c.scenario.Sample) {
			c.varyLoad(int32(k), noise)
		}
	}
}

// varyLoad varies the loads of a keyspace's ranges at random.
func (c *cluster) varyLoad(k int32, noise float64) {
	for i := range c.groups {
		if c.groups[i].keyspace == k {
			factor := 1 + noise*(2*randomUnit(c.rand)-1)
			c.change(int32(i), func(g *group) { g.load = (g.baseLoad + g.hotLoad) * factor })
		}
	}
}

// rollingRestart restarts nodes one by one: it drains, stops and restarts a node, then waits until the node has caught
// up.
type rollingRestart struct {
	nodes []int32
	down  time.Duration
	state int           // the state of nodes[0]
	since time.Duration // when the state was entered
}

// The states through which a rollingRestart takes each node, in order.
const (
	restartPending = iota
	restartDraining
	restartStopped
	restartCatchingUp
)

// drainWait is the maximum time that a node may take to transfer its leaders before it is stopped.
const drainWait = time.Minute

func (r *rollingRestart) step(c *cluster) bool {
	if len(r.nodes) == 0 {
		return true
	}
	n := &c.nodes[r.nodes[0]]
	next := func() { r.state, r.since = r.state+1, c.now }
	switch r.state {
	case restartPending:
		c.changeNodes(VerbDrain, r.nodes[:1])
		next()
	case restartDraining:
		if n.leaders == 0 || c.now-r.since >= drainWait {
			c.changeNodes(VerbFail, r.nodes[:1])
			next()
		}
	case restartStopped:
		if c.now-r.since >= r.down {
			c.changeNodes(VerbRecover, r.nodes[:1])
			c.changeNodes(VerbUndrain, r.nodes[:1])
			next()
		}
	case restartCatchingUp:
		if c.now > n.caughtUpAt {
			r.nodes, r.state = r.nodes[1:], restartPending
		}
	}
	return len(r.nodes) == 0
}

// hotSpot adds load to one range for a while, then to another one.
type hotSpot struct {
	keyspace           int32
	every, next, until time.Duration // until is negative if the hot spot never ends
	share              float64       // extra load, relative to the load of the keyspace
	group              int32         // index of the hot range, or -1
}

func (h *hotSpot) step(c *cluster) bool {
	ended := h.until >= 0 && c.now >= h.until
	if c.now < h.next && !ended {
		return false
	}
	if h.group >= 0 {
		c.change(h.group, func(g *group) { g.load, g.hotLoad = g.baseLoad, 0 })
	}
	if ended {
		return true
	}
	var candidates []int32
	total := 0.0
	for i := range c.groups {
		if c.groups[i].keyspace == h.keyspace {
			candidates = append(candidates, int32(i))
			total += c.groups[i].baseLoad
		}
	}
	if len(candidates) == 0 {
		return true
	}
	h.group, h.next = candidates[c.rand.Int63n(int64(len(candidates)))], c.now+h.every
	c.change(h.group, func(g *group) { g.hotLoad = h.share * total; g.load = g.baseLoad + g.hotLoad })
	return false
}
