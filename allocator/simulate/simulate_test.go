package simulate

import (
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/allocator"
)

// TestStories runs the files in testdata, which contain scenarios and their results. The commands are:
//
//	check NAME      runs the scenario in the input, whose expectations must hold
//	run             runs the scenario in the input
//	parse           prints the errors of the scenario in the input
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			name := "scenario"
			if d.Cmd == "check" {
				name = d.CmdArgs[0].Key
			}
			s, err := Parse(name, d.Input)
			if err == nil && d.Cmd == "parse" {
				s.assignNodeIDs()
				err = s.Validate()
			}
			if err != nil {
				return err.Error() + "\n"
			}
			if d.Cmd == "parse" {
				return "ok\n"
			}
			r, err := Run(s, nil)
			if err != nil {
				return err.Error() + "\n"
			}
			if d.Cmd == "check" && !r.OK() {
				t.Errorf("scenario %s does not meet its expectations", name)
			}
			var out strings.Builder
			if err := r.Print(&out); err != nil {
				t.Fatal(err)
			}
			return out.String()
		})
	})
}

func parsed(t *testing.T, text string) *Scenario {
	t.Helper()
	s, err := Parse("test", text)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

const small = `
nodes 6 zone=a,b,c
policy moves-per-node=4
keyspace k ranges=60 size=lognormal(16MB,0.5) load=lognormal(10,1) noise=0.2
at 1m add 2 nodes zone=a,b
at 10m fail n2
at 20m restart rolling
at 30m hot spot wanders every 1m over keyspace k for 5m
schedulers 3
`

// TestRunsAreReproducible: equal seeds give equal results, and different seeds different ones.
func TestRunsAreReproducible(t *testing.T) {
	run := func(seed uint64) *Result {
		s := parsed(t, small)
		s.Seed = seed
		r, err := Run(s, nil)
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	first, again, other := run(1), run(1), run(2)
	if !reflect.DeepEqual(first, again) {
		t.Error("two runs with the same seed differ")
	}
	if reflect.DeepEqual(first.Events, other.Events) {
		t.Error("runs with different seeds are equal")
	}
	if len(first.Events) != 5 || first.Total.Moves == 0 {
		t.Errorf("too little has happened: %+v", first.Total)
	}
}

// TestCountersMatchFullCount: the counters that are updated incrementally match a full count.
func TestCountersMatchFullCount(t *testing.T) {
	s := parsed(t, small)
	s.assignNodeIDs()
	c := newCluster(s, allocator.Decide)
	if err := c.converge(); err != nil {
		t.Fatal(err)
	}
	c.beginPhase("start")
	for event := 0; c.now < s.Events[3].At+10*time.Minute; c.now += s.Step {
		for event < len(s.Events) && c.eventDue(&s.Events[event]) {
			c.applyEvent(&s.Events[event])
			event++
		}
		c.updateHealth()
		c.stepProcesses()
		if err := errors.Join(c.stepMoves(), c.runPlanners()); err != nil {
			t.Fatal(err)
		}
		count, leaders, noQuorum, lacking := make([]int, len(c.nodes)), make([]int, len(c.nodes)), 0, 0
		for i := range c.groups {
			g := &c.groups[i]
			live := 0
			for _, n := range g.replicas {
				count[n]++
				live += boolInt(c.nodes[n].alive)
			}
			if g.leader >= 0 {
				leaders[g.leader]++
			}
			noQuorum += boolInt(live <= len(g.replicas)/2)
			lacking += boolInt(live < 3)
		}
		for i := range c.nodes {
			if n := &c.nodes[i]; n.replicas != count[i] || n.leaders != leaders[i] || n.incoming < 0 {
				t.Fatalf("at %s, n%d: got %d replicas and %d leaders, want %d and %d",
					c.now, n.ID, n.replicas, n.leaders, count[i], leaders[i])
			}
		}
		if noQuorum != c.unavailable || lacking != c.underReplicated {
			t.Fatalf("at %s: got %d ranges without a quorum and %d with too few replicas, want %d and %d",
				c.now, c.unavailable, c.underReplicated, noQuorum, lacking)
		}
	}
}

// TestInvalidDecisionsAreRejected: Run rejects invalid decisions of a planner.
func TestInvalidDecisionsAreRejected(t *testing.T) {
	for name, decision := range map[string]allocator.Decision{
		"unknown range":   {Range: 99},
		"generation":      {Range: 100, Generation: 7},
		"not in order":    {Range: 100, Generation: 1, Voters: ids(3, 2, 1)},
		"unknown node n9": {Range: 100, Generation: 1, Voters: ids(1, 2, 9)},
		"do not match":    {Range: 100, Generation: 1, Voters: ids(1, 2, 4), Adds: ids(4)},
		"not a voter":     {Range: 100, Generation: 1, Leader: 4},
	} {
		s := parsed(t, "nodes 4\nkeyspace k ranges=1 on=n1,n2,n3")
		_, err := Run(s, func(*allocator.Snapshot, uint64, int) ([]allocator.Decision, []allocator.BlockedGoal) {
			return []allocator.Decision{decision}, nil
		})
		if err == nil || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: got error %v", name, err)
		}
	}
}

// TestExpectationsFail: expectations fail for a planner that does nothing, and for one that moves a replica back and
// forth.
func TestExpectationsFail(t *testing.T) {
	text := "nodes 4\nkeyspace k ranges=1 on=n1,n2,n3\nfor 2m\n" +
		"expect imbalance count <= 1.2\nexpect pingpong = 0\nexpect twice = 0\n" +
		"expect moves <= 1.05 x bound\nexpect moves = 0\nexpect rest <= 1m"
	r, err := Run(parsed(t, text),
		func(*allocator.Snapshot, uint64, int) ([]allocator.Decision, []allocator.BlockedGoal) {
			return nil, nil
		})
	if err != nil {
		t.Fatal(err)
	}
	if failed := failures(r); failed != "imbalance count <= 1.2" {
		t.Errorf("idle planner: got failed expectations %q, want one about balance", failed)
	}
	there, generation := true, uint64(1)
	r, err = Run(parsed(t, text),
		func(s *allocator.Snapshot, _ uint64, _ int) ([]allocator.Decision, []allocator.BlockedGoal) {
			rg, _ := s.Range(100)
			if uint64(rg.Generation) < generation {
				return nil, nil // the previous move is still in progress
			}
			d := allocator.Decision{
				Range:      100,
				Generation: rg.Generation,
				Voters:     ids(2, 3, 4),
				Adds:       ids(4),
				Removes:    ids(1),
			}
			if !there {
				d.Voters, d.Adds, d.Removes = ids(1, 2, 3), ids(1), ids(4)
			}
			there, generation = !there, uint64(rg.Generation)+1
			return []allocator.Decision{d}, nil
		})
	if err != nil {
		t.Fatal(err)
	}
	if failed := failures(r); failed !=
		"imbalance count <= 1.2, pingpong = 0, twice = 0, moves <= 1.05 x bound, moves = 0, rest <= 1m" {
		t.Errorf("planner that moves a replica back and forth: got failed expectations %q", failed)
	}
}

func failures(r *Result) string {
	var failed []string
	for _, x := range r.Expected {
		if !x.OK {
			failed = append(failed, x.Text)
		}
	}
	return strings.Join(failed, ", ")
}

func TestSlowNodeLosesItsReplicasAfterTenMinutes(t *testing.T) {
	r, err := Run(parsed(t, `
nodes 20
keyspace k ranges=60
at 1m slow n1
at 5m well n1
at 6m slow n1
at 15m expect replicas n1 > 0
expect replicas n1 = 0
`), nil)
	if err != nil {
		t.Fatal(err)
	}
	if !r.OK() {
		t.Errorf("got %+v, want all expectations met", r.Expected)
	}
}
