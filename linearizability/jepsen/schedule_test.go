package jepsen

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

func someNemeses(n int) []nemesis.Nemesis {
	var out []nemesis.Nemesis
	for i := range n {
		out = append(out, nemesis.Nemesis{Name: fmt.Sprintf("n%d", i), Class: fmt.Sprintf("F%02d", 1+i/2)})
	}
	return out
}

// The first stage has no faults, each nemesis has its own stage, and rounds are not longer than their stage.
func TestPlan(t *testing.T) {
	all := someNemeses(8)
	stages, skipped := planStages(all, 10*time.Minute, false, 7)
	if len(skipped) != 0 {
		t.Errorf("got skipped nemeses %v, want none", skipped)
	}
	if s := stages[0]; s.Name != "none" || len(s.Rounds) != 0 || s.Rest < minStage {
		t.Errorf("got first stage %+v, want one without faults", s)
	}
	alone, pairs := map[string]int{}, 0
	var sum time.Duration
	for i, s := range stages {
		if s.Number != i {
			t.Errorf("stage %d: got number %d", i, s.Number)
		}
		length := s.Rest
		for _, r := range s.Rounds {
			length += r.Quiet + r.Hold
			if r.Hold < minHold || r.Hold > maxHold {
				t.Errorf("%s: got hold time %s", s.Name, r.Hold)
			}
			if len(r.Nemeses) == 2 {
				pairs++
				if r.Nemeses[0].Class == r.Nemeses[1].Class {
					t.Errorf("%s: both nemeses have the same class", s.Name)
				}
				continue
			}
			alone[s.Name]++
		}
		if length > maxStage {
			t.Errorf("stage %s: got length %s", s.Name, length)
		}
		sum += length
	}
	if len(alone) != len(all) || pairs == 0 || sum > 10*time.Minute {
		t.Errorf("got %d stages with one nemesis, %d pairs, total length %s", len(alone), pairs, sum)
	}

	again, _ := planStages(all, 10*time.Minute, false, 7)
	other, _ := planStages(all, 10*time.Minute, false, 8)
	if planShape(again) != planShape(stages) || planShape(other) == planShape(stages) {
		t.Error("plans do not depend on the seed alone")
	}
}

// A rolling restart that began during a partition would wait in vain for the isolated node.
func TestPairStartsWithNemesisThatNeedsHealth(t *testing.T) {
	all := []nemesis.Nemesis{{Name: "halves", Class: "F04"}, {Name: "rolling", Class: "F11"}}
	stages, _ := planStages(all, 10*time.Minute, true /* mix */, 1 /* seed */)
	for _, s := range stages[1:] {
		if s.Name != "rolling+halves" {
			t.Errorf("stage %d: got %s, want rolling+halves", s.Number, s.Name)
		}
	}
}

func planShape(stages []stage) string {
	var b strings.Builder
	for _, s := range stages {
		fmt.Fprintf(&b, "%s %s:", s.Name, s.Rest)
		for _, r := range s.Rounds {
			fmt.Fprintf(&b, " %s %s", r.Quiet, r.Hold)
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// Nemeses that do not fit are skipped, with the reason. With mix, all stages have pairs if possible.
func TestPlanTooShort(t *testing.T) {
	all := someNemeses(30)
	stages, skipped := planStages(all, time.Minute, false, 1)
	if len(stages)-1+len(skipped) != len(all) || len(skipped) == 0 {
		t.Errorf("got %d stages and %d skipped of %d nemeses", len(stages), len(skipped), len(all))
	}
	if !strings.Contains(skipped[0].Why, "no time") {
		t.Errorf("got %v, want the reason \"no time\"", skipped[0])
	}
	stages, skipped = planStages(all, time.Minute, true, 1)
	if len(stages) != 6 || len(skipped) != 0 || !strings.Contains(stages[1].Name, "+") {
		t.Errorf("mix: got %d stages, the second one %s, skipped %v", len(stages), stages[1].Name, skipped)
	}
	if stages, _ := planStages(all[:1], time.Minute, true, 1); len(stages) < 2 || stages[1].Name != "n0" {
		t.Errorf("mix of one nemesis: got %s", planShape(stages))
	}
	if stages, _ := planStages(nil, 30*time.Second, false, 1); len(stages) != 1 || stages[0].Rest != 30*time.Second {
		t.Errorf("without nemeses: got %s", planShape(stages))
	}
	if stages, _ := planStages(nil, 3*time.Minute, false, 1); len(stages) != 3 || stages[2].Name != "none" {
		t.Errorf("without nemeses: got %s", planShape(stages))
	}
}

func TestChoose(t *testing.T) {
	all := someNemeses(4) // classes F01, F01, F02, F02
	for _, c := range []struct {
		asked []string
		want  string
	}{
		{[]string{"all"}, "n0+n1+n2+n3"},
		{[]string{"F02", "n0"}, "n2+n3+n0"},
		{[]string{"n1", "F01"}, "n1+n0"},
		{[]string{"none"}, ""},
	} {
		got, err := matchNemeses(all, c.asked)
		if err != nil || names(got) != c.want {
			t.Errorf("choose(%v) = %s, %v, want %s", c.asked, names(got), err, c.want)
		}
	}
	if _, err := matchNemeses(all, []string{"n0", "nothing"}); err == nil ||
		!strings.Contains(err.Error(), "nothing") ||
		!strings.Contains(err.Error(), "F02") {
		t.Errorf("unknown nemesis: got %v, want an error with the valid names", err)
	}
}

func TestRunnable(t *testing.T) {
	all := someNemeses(3)
	all[1].Needs = []cluster.Capability{"root", "filter"}
	all[2].Needs = []cluster.Capability{"root"}
	can, skipped := runnable(all, map[cluster.Capability]string{"filter": "no iptables and no nft"})
	want := []Skip{{"n1", "filter: no iptables and no nft"}}
	if names(can) != "n0+n2" || !reflect.DeepEqual(skipped, want) {
		t.Errorf("got runnable %s, skipped %v", names(can), skipped)
	}
}
