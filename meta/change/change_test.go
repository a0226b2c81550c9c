package change_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// TestStories runs the dialogues in testdata/stories. The commands are: range (sets the descriptor and the nodes that
// are down), down, leader, lag (id= entries=), next and run (goal=(…)), behind (prints the nodes whose replicas lag).
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		s := &story{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			out, err := s.verb(t, c)
			if err != nil {
				c.Fatalf(t, "%v", err)
			}
			return out
		})
	})
}

type story struct{ world *world }

func (s *story) verb(t *testing.T, c *datadriven.TestData) (string, error) {
	switch c.Cmd {
	case "range":
		d, err := desctest.Parse(c.Input)
		if err != nil {
			return "", err
		}
		if err := desc.Validate(d); err != nil {
			return "", err
		}
		s.world = newWorld(d, nodeArgs(c, "down")...)
		return fmt.Sprintf("leader %d\n", s.world.leader), nil
	case "down":
		s.world.down = nodeArgs(c, "nodes")
		s.world.elect()
		return fmt.Sprintf("leader %d\n", s.world.leader), nil
	case "leader":
		var id uint64
		c.ScanArgs(t, "id", &id)
		s.world.leader = base.ReplicaID(id)
		return "", nil
	case "lag":
		var id, n uint64
		c.ScanArgs(t, "id", &id)
		c.ScanArgs(t, "entries", &n)
		s.world.match[base.ReplicaID(id)] = s.world.last - n
		return "", nil
	case "next":
		return describe(change.Next(s.world.desc, s.world.observe(), change.Goal{Voters: nodeArgs(c, "goal")})), nil
	case "run":
		return s.run(change.Goal{Voters: nodeArgs(c, "goal")}), nil
	case "behind":
		return fmt.Sprintln(change.LaggingNodes(s.world.desc, s.world.observe())), nil
	}
	return "", fmt.Errorf("unknown command %s", c.Cmd)
}

// run carries out steps until the goal is reached or no step makes progress.
func (s *story) run(g change.Goal) string {
	var b strings.Builder
	for range maxSteps {
		step, done := change.Next(s.world.desc, s.world.observe(), g)
		b.WriteString(describe(step, done))
		if done || !s.world.do(step) {
			return b.String()
		}
	}
	return b.String() + "no end\n"
}

func describe(s change.Step, done bool) string {
	switch {
	case done:
		return "done\n"
	case s.Propose != nil:
		return fmt.Sprintf("propose: %s\n  %s\n", s.Reason, desc.Format(s.Propose))
	case s.Transfer != 0:
		return fmt.Sprintf("transfer to %d: %s\n", s.Transfer, s.Reason)
	}
	return fmt.Sprintf("wait: %s\n", s.Reason)
}

func nodeArgs(c *datadriven.TestData, key string) []base.NodeID {
	var out []base.NodeID
	for _, a := range c.CmdArgs {
		if a.Key != key {
			continue
		}
		for _, v := range a.Vals {
			var n uint64
			if _, err := fmt.Sscan(v, &n); err == nil {
				out = append(out, base.NodeID(n))
			}
		}
	}
	return out
}

const (
	nodes    = 7
	maxSteps = 60 // from any reachable descriptor: each of the five voters takes at most four steps, and as many waits
)

// TestStepsReachTheGoal: from any reachable descriptor, the voters reach the goal, although a minority of nodes is
// down, steps are lost and the leader changes. The live replicas are a quorum at any time.
func TestStepsReachTheGoal(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := make([]base.NodeID, nodes)
		for i := range all {
			all[i] = base.NodeID(i + 1)
		}
		d := desctest.Reachable(t, nodes)
		goal := change.Goal{Voters: rapid.Permutation(all).Draw(t, "goal")[:rapid.IntRange(1, 5).Draw(t, "seats")]}
		slices.Sort(goal.Voters)
		var down []base.NodeID
		for _, n := range all {
			if slices.Contains(goal.Voters, n) || !rapid.Bool().Draw(t, "down") {
				continue
			}
			if w := newWorld(d, append(slices.Clone(down), n)...); w.quorum() && w.leader != 0 {
				down = append(down, n)
			}
		}
		w := newWorld(d, down...)
		if w.leader == 0 || !w.quorum() {
			t.Skip("no replica can lead")
		}
		lost, steps := 0, 0
		for {
			step, done := change.Next(w.desc, w.observe(), goal)
			if again, _ := change.Next(w.desc, w.observe(), goal); describe(step, done) != describe(again, done) {
				t.Fatalf("not deterministic: %s", describe(step, done))
			}
			if done {
				break
			}
			steps++
			if steps > maxSteps+lost {
				t.Fatalf("goal not reached: %s; next step: %s", desc.Format(w.desc), describe(step, done))
			}
			if lost < maxSteps && rapid.IntRange(0, 3).Draw(t, "lost") == 0 {
				lost++
				moveLeader(t, w)
				continue
			}
			take(t, w, step)
		}
		atGoal(t, w.desc, goal)
	})
}

// take carries out a step, and verifies that the range keeps a quorum and a leader.
func take(t *rapid.T, w *world, step change.Step) {
	before := w.desc
	if !w.do(step) {
		t.Fatalf("%s: the step waits forever: %s", desc.Format(w.desc), step.Reason)
	}
	if step.Propose != nil {
		if _, err := desc.Check(before, step.Propose); err != nil {
			t.Fatal(err)
		}
	}
	if r := desc.Replica(w.desc, w.leader); r == nil || r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
		t.Fatalf("%s has the leader %d, which cannot lead", desc.Format(w.desc), w.leader)
	}
	if !w.quorum() {
		t.Fatalf("no quorum in %s with %v down", desc.Format(w.desc), w.down)
	}
}

// moveLeader transfers leadership to a random up-to-date voter of either half.
func moveLeader(t *rapid.T, w *world) {
	var able []base.ReplicaID
	for _, r := range w.desc.Replicas {
		inNew, inOld := desc.Votes(r.Role)
		if (inNew || inOld) && !w.isDown(r) && w.match[base.ReplicaID(r.ReplicaId)] == w.last {
			able = append(able, base.ReplicaID(r.ReplicaId))
		}
	}
	w.leader = rapid.SampledFrom(able).Draw(t, "leader")
}

func atGoal(t *rapid.T, d *metapb.RangeDescriptor, g change.Goal) {
	var at []base.NodeID
	for _, r := range d.Replicas {
		if r.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			t.Fatalf("done, but not all replicas are voters: %s", desc.Format(d))
		}
		at = append(at, base.NodeID(r.NodeId))
	}
	slices.Sort(at)
	if !slices.Equal(at, g.Voters) {
		t.Fatalf("done with %s, want voters on %v", desc.Format(d), g.Voters)
	}
}

// TestStepsKeepQuorum: if the live, up-to-date voters are a quorum, they still are after each step, for any goal and
// any nodes that are down.
func TestStepsKeepQuorum(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := make([]base.NodeID, nodes)
		for i := range all {
			all[i] = base.NodeID(i + 1)
		}
		d := desctest.Reachable(t, nodes)
		goal := change.Goal{Voters: rapid.Permutation(all).Draw(t, "goal")[:rapid.IntRange(1, 5).Draw(t, "seats")]}
		slices.Sort(goal.Voters)
		var down []base.NodeID
		for _, n := range all {
			if w := newWorld(d, append(slices.Clone(down), n)...); rapid.Bool().Draw(t, "down") &&
				w.quorum() && w.leader != 0 {
				down = append(down, n)
			}
		}
		w := newWorld(d, down...)
		if w.leader == 0 || !w.quorum() {
			t.Skip("no replica can lead")
		}
		for range maxSteps {
			step, done := change.Next(w.desc, w.observe(), goal)
			if done || !w.do(step) {
				return
			}
			if !w.quorum() {
				t.Fatalf("%s: no quorum in %s with %v down", describe(step, false), desc.Format(w.desc), w.down)
			}
		}
		t.Fatalf("steps do not end: %s, goal %v, down %v", desc.Format(w.desc), goal.Voters, down)
	})
}
