package change_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// TestAssignment runs the dialogues in testdata/assignment. Each command prints the state of the Assignment:
//
//	range     set the descriptor and the nodes that are down
//	assign    receive an assignment (scheduler, seq, gen, voters, lead)
//	withdraw  receive a withdrawal (scheduler, seq)
//	step      take the next step
//	run       take steps until none is left
//	late      determine the next step, but do not take it
//	becomes   change the range independently of the assignment
//	wait      let time pass (for)
func TestAssignment(t *testing.T) {
	datadriven.Walk(t, "testdata/assignment", func(t *testing.T, path string) {
		s := &assignmentStory{}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			return s.verb(t, c) + s.says()
		})
	})
}

type assignmentStory struct {
	world      *world
	assignment change.Assignment
	now        base.Instant
}

func (s *assignmentStory) verb(t *testing.T, c *datadriven.TestData) string {
	switch c.Cmd {
	case "range", "becomes":
		d, err := desctest.Parse(c.Input)
		if err != nil {
			c.Fatalf(t, "%v", err)
		}
		if c.Cmd == "range" {
			*s = assignmentStory{world: newWorld(d, nodeArgs(c, "down")...)}
		}
		s.world.desc = d
		s.world.elect()
	case "assign", "withdraw":
		m := &kvpb.Assignment{TimeoutMicros: 5_000_000}
		if c.Cmd == "withdraw" {
			m.Withdraw, m.TimeoutMicros = true, 0
		}
		for key, to := range map[string]*uint64{
			"scheduler": &m.Scheduler,
			"seq":       &m.Seq,
			"gen":       &m.ExpectedGeneration,
			"lead":      &m.Leader,
		} {
			c.MaybeScanArgs(t, key, to)
		}
		for _, n := range nodeArgs(c, "voters") {
			m.Voters = append(m.Voters, uint64(n))
		}
		if refused := s.assignment.Assign(m, s.world.desc, s.now); refused != "" {
			return "refused: " + refused + "\n"
		}
		if m.Withdraw {
			a := s.assignment.Response(m, s.world.desc, "", s.now)
			return fmt.Sprintf("withdrawn=%v %s\n", a.Withdrawn, a.Waiting)
		}
	case "late":
		return describe(s.assignment.Next(s.world.desc, s.world.observe(), s.now))
	case "step":
		step, done := s.assignment.Next(s.world.desc, s.world.observe(), s.now)
		s.world.do(step)
		return describe(step, done)
	case "run":
		var b strings.Builder
		for range maxSteps {
			step, done := s.assignment.Next(s.world.desc, s.world.observe(), s.now)
			b.WriteString(describe(step, done))
			if done || !s.world.do(step) {
				break
			}
		}
		return b.String()
	case "wait":
		var d string
		c.ScanArgs(t, "for", &d)
		for _, arg := range strings.Fields(d) {
			if d, err := time.ParseDuration(arg); err == nil {
				s.now = s.now.Add(d)
			}
		}
	default:
		c.Fatalf(t, "unknown command %s", c.Cmd)
	}
	return ""
}

func (s *assignmentStory) says() string {
	if !s.assignment.Active(s.world.desc, s.now) {
		return "no assignment\n"
	}
	a := s.assignment.Response(&kvpb.Assignment{}, s.world.desc, "", s.now)
	return fmt.Sprintf("assignment: done=%v doing=%q waiting=%q\n", a.Done, a.Doing, a.Waiting)
}

// TestStepsNeedCurrentAssignment: assignments and withdrawals arrive in any order, late or twice. A step is taken only
// for an assignment that was made for the range's generation when it arrived, if only its own steps have changed the
// range since, and neither its timeout, nor a withdrawal, nor a newer assignment has ended it. Otherwise, the leader
// only leaves joint configurations.
func TestStepsNeedCurrentAssignment(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(desctest.Reachable(t, nodes))
		if w.leader == 0 {
			t.Skip("no replica can lead")
		}
		var (
			f     change.Assignment
			now   base.Instant
			sent  []*kvpb.Assignment
			from  *kvpb.Assignment // assignment whose goal the steps serve
			clean uint64           // latest generation without other changes
			until base.Instant
			gone  *kvpb.Assignment // last withdrawn assignment
			over  base.Instant     // time until which earlier assignments may still arrive
		)
		for range rapid.IntRange(1, 40).Draw(t, "events") {
			switch rapid.IntRange(0, 5).Draw(t, "event") {
			case 0: // a scheduler decides, possibly for an outdated descriptor
				m := &kvpb.Assignment{
					Scheduler:     rapid.Uint64Range(1, 2).Draw(t, "scheduler"),
					Seq:           uint64(len(sent) + 1),
					TimeoutMicros: 5_000_000,
					ExpectedGeneration: w.desc.Generation - rapid.Uint64Range(0, min(2, w.desc.Generation)).Draw(t,
						"old"),
				}
				m.Voters = []uint64{1, 2, rapid.Uint64Range(3, nodes).Draw(t, "to")}
				sent = append(sent, m)
			case 1: // an assignment arrives, possibly again
				if len(sent) == 0 {
					continue
				}
				m := rapid.SampledFrom(sent).Draw(t, "arrives")
				if f.Assign(m, w.desc, now) != "" {
					continue
				}
				if gone != nil && gone.Scheduler == m.Scheduler && gone.Seq >= m.Seq && now < over {
					t.Fatalf("%v is in effect, although %v was withdrawn", m, gone)
				}
				if from != m || clean != w.desc.Generation {
					if m.ExpectedGeneration != w.desc.Generation {
						t.Fatalf("assignment for generation %d is in effect at generation %d: %v",
							m.ExpectedGeneration, w.desc.Generation, m)
					}
				}
				from, clean, until = m, w.desc.Generation, now.Add(5*time.Second)
			case 2: // another change of the range, such as a split or merge
				w.desc = proto.CloneOf(w.desc)
				w.desc.Generation += rapid.Uint64Range(1, 2).Draw(t, "by")
			case 3:
				now = now.Add(time.Duration(rapid.IntRange(0, 6).Draw(t, "seconds")) * time.Second)
			case 4:
				step, _ := f.Next(w.desc, w.observe(), now)
				if step.Propose == nil && step.Transfer == 0 {
					continue
				}
				assigned := from != nil && clean == w.desc.Generation && now < until
				if !assigned && !desc.Joint(w.desc) {
					t.Fatalf("unexpected step %s for %s at generation %d: %s; the last assignment was %v, until %d",
						describe(step, false), desc.Format(w.desc), w.desc.Generation,
						describe(step, false), from, until)
				}
				w.do(step)
				if assigned {
					clean = w.desc.Generation
				}
			case 5: // an assignment is withdrawn, possibly again
				if len(sent) == 0 {
					continue
				}
				m := proto.CloneOf(rapid.SampledFrom(sent).Draw(t, "withdrawn"))
				m.Withdraw, m.TimeoutMicros = true, 0
				refused := f.Assign(m, w.desc, now)
				if a := f.Response(m, w.desc, refused, now); refused != "" ||
					a.Withdrawn == (desc.Joint(w.desc) && !f.Active(w.desc, now)) {
					t.Fatalf("withdrawal %v at %s: got response %v", m, desc.Format(w.desc), a)
				}
				if from != nil && from.Scheduler == m.Scheduler && from.Seq <= m.Seq {
					from = nil
				}
				// A late withdrawal of an older assignment adds nothing while that of a newer one is remembered.
				if gone == nil || gone.Scheduler != m.Scheduler || gone.Seq <= m.Seq || now >= over {
					gone, over = m, now.Add(change.AssignTimeout+change.SchedulerRequestTimeout)
				}
			}
		}
	})
}
