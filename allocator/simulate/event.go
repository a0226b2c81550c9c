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
		c.changeNodes(e.Verb, c.selectNodes(e.Who))
	case EventRolling:
		c.running = append(c.running, &rolling{nodes: c.selectNodes(e.Who), down: e.Down})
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
		c.running = append(c.running, h)
	case EventLoad:
		k := c.keyspace(e.Keyspace)
		for i := range c.groups {
			if c.groups[i].keyspace == k {
				c.change(int32(i), func(g *group) { g.base *= e.Factor; g.load *= e.Factor })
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
		_ = applyPolicy(&c.policy, e.Set) // likewise
		c.reportPolicy()
	}
}

func (c *cluster) keyspace(name string) int32 {
	return int32(slices.IndexFunc(c.keyspaces, func(k Keyspace) bool { return k.Name == name }))
}

// selectNodes returns the nodes that match any selector. Without selectors, it returns all nodes that take part in
// balancing.
func (c *cluster) selectNodes(who []Selector) (out []int32) {
	for i := range c.nodes {
		n := &c.nodes[i]
		if len(who) == 0 && n.inBalance() ||
			slices.ContainsFunc(who, func(w Selector) bool { return w.selects(&n.Node) }) {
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
			n.alive, n.died = false, c.now
		case VerbRecover:
			n.alive, n.back = true, c.now+c.s.CatchUp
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
			n.slow = "high disk latency"
		case VerbWell:
			n.slow = ""
		}
		c.reportNode(i)
	}
	if verb == VerbFail || verb == VerbRecover {
		c.forRangesOn(nodes, func(i int32) {
			c.elect(i, -1)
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
	c.running = slices.DeleteFunc(c.running, func(p process) bool {
		c.lastActive = c.now
		return p.step(c)
	})
	for k := range c.keyspaces {
		if noise := c.keyspaces[k].Noise; noise > 0 && c.due(c.s.Sample) {
			c.varyLoad(int32(k), noise)
		}
	}
}

// varyLoad varies the loads of a keyspace's ranges at random.
func (c *cluster) varyLoad(k int32, noise float64) {
	for i := range c.groups {
		if c.groups[i].keyspace == k {
			factor := 1 + noise*(2*unit(c.rand)-1)
			c.change(int32(i), func(g *group) { g.load = (g.base + g.hot) * factor })
		}
	}
}

// rolling restarts nodes one by one: it drains, stops and restarts a node, then waits until the node has caught up.
type rolling struct {
	nodes []int32
	down  time.Duration
	state int
	since time.Duration
}

// drainWait is the maximum time that a node may take to transfer its leaders before it is stopped.
const drainWait = time.Minute

func (r *rolling) step(c *cluster) bool {
	if len(r.nodes) == 0 {
		return true
	}
	n := &c.nodes[r.nodes[0]]
	next := func() { r.state, r.since = r.state+1, c.now }
	switch r.state {
	case 0:
		c.changeNodes(VerbDrain, r.nodes[:1])
		next()
	case 1:
		if n.leaders == 0 || c.now-r.since >= drainWait {
			c.changeNodes(VerbFail, r.nodes[:1])
			next()
		}
	case 2:
		if c.now-r.since >= r.down {
			c.changeNodes(VerbRecover, r.nodes[:1])
			c.changeNodes(VerbUndrain, r.nodes[:1])
			next()
		}
	case 3:
		if c.now > n.back {
			r.nodes, r.state = r.nodes[1:], 0
		}
	}
	return len(r.nodes) == 0
}

// hotSpot adds load to one range for a while, then to another one.
type hotSpot struct {
	keyspace           int32
	every, next, until time.Duration
	share              float64
	group              int32
}

func (h *hotSpot) step(c *cluster) bool {
	over := h.until >= 0 && c.now >= h.until
	if c.now < h.next && !over {
		return false
	}
	if h.group >= 0 {
		c.change(h.group, func(g *group) { g.load, g.hot = g.base, 0 })
	}
	if over {
		return true
	}
	var of []int32
	total := 0.0
	for i := range c.groups {
		if c.groups[i].keyspace == h.keyspace {
			of = append(of, int32(i))
			total += c.groups[i].base
		}
	}
	if len(of) == 0 {
		return true
	}
	h.group, h.next = of[c.rand.Int63n(int64(len(of)))], c.now+h.every
	c.change(h.group, func(g *group) { g.hot = h.share * total; g.load = g.base + g.hot })
	return false
}
