package simulate

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// move is a membership change of a range in progress. The range's leader copies the new replicas. When all are
// complete, the voters change in one step.
type move struct {
	decision  allocator.Decision
	group     int32
	leader    int32 // the leader afterwards; -1: any voter
	voters    []int32
	adds      []int32
	remaining []float64 // bytes left to copy, for each of adds
}

// startDecision starts the execution of a decision. A target that already receives too many replicas refuses, and the
// planner will decide again.
func (c *cluster) startDecision(d int32, x *allocator.Decision) error {
	i, known := c.index[x.Range]
	if !known {
		return errors.New("unknown range")
	}
	g := &c.groups[i]
	switch {
	case g.scheduler != d:
		return errors.New("the range belongs to another planner")
	case g.moving:
		return errors.New("the range already has a move in progress")
	case g.generation != x.Generation:
		return fmt.Errorf("the range is at generation %d, not %d", g.generation, x.Generation)
	}
	if x.Voters == nil {
		return c.transfer(i, x)
	}
	m, err := c.validateDecision(i, x)
	if err != nil {
		return err
	}
	for _, n := range m.adds {
		if node := &c.nodes[n]; node.incoming >= c.scenario.Slots || node.Disk > 0 && node.bytes+g.bytes > node.Disk {
			c.refused++
			return nil
		}
	}
	c.schedulers[d].snapshot.Begin(*x)
	c.schedulers[d].trials.OnBegun(x)
	g.moving, c.lastActive = true, c.now
	for _, n := range m.adds {
		c.nodes[n].incoming++
	}
	c.moves = append(c.moves, m)
	return nil
}

// validateDecision validates a decision that changes voters, and converts it to a move.
func (c *cluster) validateDecision(i int32, x *allocator.Decision) (*move, error) {
	g := &c.groups[i]
	m := &move{decision: *x, group: i, leader: -1}
	for k, id := range x.Voters {
		n, known := c.nodeIndex[id]
		switch {
		case !known:
			return nil, fmt.Errorf("unknown node n%d", id)
		case k > 0 && id <= x.Voters[k-1]:
			return nil, fmt.Errorf("voters %v are not in order", x.Voters)
		}
		m.voters = append(m.voters, n)
		if slices.Contains(g.replicas, n) {
			continue
		}
		if node := &c.nodes[n]; node.State != allocator.Active || node.Cordoned {
			return nil, fmt.Errorf("n%d is %s and cannot take a replica", id, stateName(node))
		}
		m.adds = append(m.adds, n)
		m.remaining = append(m.remaining, float64(g.bytes))
	}
	removes := 0
	for _, n := range g.replicas {
		removes += boolInt(!slices.Contains(m.voters, n))
	}
	if len(m.adds) != len(x.Adds) || removes != len(x.Removes) || len(m.voters) == 0 {
		return nil, fmt.Errorf("voters %v do not match adds %v and removes %v", x.Voters, x.Adds, x.Removes)
	}
	if n, known := c.nodeIndex[x.Leader]; known {
		if !slices.Contains(m.voters, n) {
			return nil, fmt.Errorf("the new leader n%d is not a voter", x.Leader)
		}
		m.leader = n
	}
	return m, nil
}

func stateName(n *node) string {
	names := map[allocator.NodeState]string{
		allocator.Joining: "joining",
		allocator.Suspect: "suspect",
		allocator.Failed:  "failed",
		allocator.Leaving: "leaving",
		allocator.Left:    "gone",
	}
	if n.Cordoned && n.State == allocator.Active {
		return "cordoned"
	}
	return names[n.State]
}

// transfer moves the leadership to another voter, which is modeled as instantaneous.
func (c *cluster) transfer(i int32, x *allocator.Decision) error {
	n, known := c.nodeIndex[x.Leader]
	g := &c.groups[i]
	if !known || !slices.Contains(g.replicas, n) {
		return fmt.Errorf("the new leader n%d is not a voter", x.Leader)
	}
	if n == g.leader {
		return fmt.Errorf("the new leader n%d already leads", x.Leader)
	}
	if !c.nodes[n].alive || g.leader < 0 {
		return nil // a node has just died, and the planner does not know yet
	}
	c.transfers++
	c.lastActive = c.now
	c.change(i, func(g *group) { g.leader = n })
	return nil
}

// stepMoves copies replicas for one step. The bandwidth of a node is shared evenly by the replicas that it sends or
// receives.
func (c *cluster) stepMoves() error {
	for _, m := range c.moves {
		for k := range m.adds {
			if source := c.groups[m.group].leader; source >= 0 && m.remaining[k] > 0 {
				c.nodes[source].outgoing++
			}
		}
	}
	step := float64(c.scenario.Rate) * c.scenario.Step.Seconds()
	for _, m := range c.moves {
		source := c.groups[m.group].leader
		for k, n := range m.adds {
			if source >= 0 && c.nodes[n].alive && m.remaining[k] > 0 {
				m.remaining[k] -= step / float64(max(c.nodes[source].outgoing, c.nodes[n].incoming))
			}
		}
	}
	for i := range c.nodes {
		c.nodes[i].outgoing = 0
	}
	kept := c.moves[:0]
	for _, m := range c.moves {
		switch {
		case c.groups[m.group].leader < 0:
			c.releaseMove(m) // no quorum: the move is dropped, and planned again later
		case slices.ContainsFunc(m.remaining, func(left float64) bool { return left > 0 }):
			kept = append(kept, m)
		default:
			c.completeMove(m)
		}
	}
	clear(c.moves[len(kept):])
	c.moves = kept
	if len(kept) > 0 {
		c.lastActive = c.now
	}
	return nil
}

// releaseMove releases what a move has reserved.
func (c *cluster) releaseMove(m *move) {
	g := &c.groups[m.group]
	g.moving, c.lastActive = false, c.now
	for _, n := range m.adds {
		c.nodes[n].incoming--
	}
	c.schedulers[g.scheduler].snapshot.End(g.id)
}

// cancelMovesTo cancels the moves to a node that became suspect.
func (c *cluster) cancelMovesTo(n int32) {
	c.moves = slices.DeleteFunc(c.moves, func(m *move) bool {
		isTarget := slices.Contains(m.adds, n)
		if isTarget {
			c.releaseMove(m)
		}
		return isTarget
	})
}

// completeMove completes a move: it changes the voters.
func (c *cluster) completeMove(m *move) {
	c.releaseMove(m)
	g := &c.groups[m.group]
	c.schedulers[g.scheduler].trials.OnDone(&m.decision, base.Instant(c.now))
	p := c.phases
	for _, n := range m.adds {
		at := replicaPlace{m.group, n}
		if was, known := c.removed[at]; known && c.now-was <= c.scenario.Window {
			c.pingpong++
		}
		if len(p) > 0 {
			p[len(p)-1].placed[at] = true
		}
	}
	for _, n := range g.replicas {
		if slices.Contains(m.voters, n) {
			continue
		}
		at := replicaPlace{m.group, n}
		c.removed[at] = c.now
		if len(p) > 0 && p[len(p)-1].placed[at] {
			c.movedTwice++
		}
	}
	c.moved += len(m.adds)
	c.bytesMoved += int64(len(m.adds)) * g.bytes
	was := g.leader
	c.change(m.group, func(g *group) {
		g.replicas = m.voters
		g.generation += base.Generation(len(m.adds) + 1)
		if !slices.Contains(g.replicas, g.leader) {
			g.leader = -1
		}
	})
	if m.leader >= 0 || c.groups[m.group].leader < 0 {
		c.elect(m.group, m.leader)
		c.reportRange(m.group)
	}
	if g.leader != was && was >= 0 && slices.Contains(m.voters, was) {
		c.transfers++
	}
}

// idleTime returns the time since work was last in progress.
func (c *cluster) idleTime() time.Duration { return c.now - c.lastActive }
