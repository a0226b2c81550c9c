package suite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/bench/report"
)

func TestPlanPairsSubjectsAndAlternatesTheirOrder(t *testing.T) {
	const rounds, cases = 4, 6
	steps := plan(rounds, cases, 2, 7)
	if len(steps) != rounds*cases*2 {
		t.Fatalf("got %d blocks, want %d", len(steps), rounds*cases*2)
	}
	var timesFirst [cases][2]int
	for pair := range slices.Chunk(steps, 2) {
		if pair[0].caseIndex != pair[1].caseIndex || pair[0].subject == pair[1].subject {
			t.Errorf("got successive blocks %+v, want both subjects of one case", pair)
		}
		timesFirst[pair[0].caseIndex][pair[0].subject]++
	}
	for i, got := range timesFirst {
		if want := [2]int{rounds / 2, rounds / 2}; got != want {
			t.Errorf("case %d: the subjects ran first %v times, want %v", i, got, want)
		}
	}
	if !slices.Equal(steps, plan(rounds, cases, 2, 7)) || slices.Equal(steps, plan(rounds, cases, 2, 8)) {
		t.Error("the seed does not determine the plan")
	}
}

func TestCommand(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.Mkdir("peers", 0o755); err != nil {
		t.Fatal(err)
	}
	failing := Suite{Name: "failing", Rounds: 5, Length: time.Minute, Quick: "--rounds=1 --length=1s"}
	failing.Run = func(ctx context.Context, env *Env) error {
		return Comparison[string, string]{
			Title:    fmt.Sprint(env.Rounds, " rounds of ", env.Length),
			Cases:    []string{"put"},
			Subjects: []string{"cairn"},
			Measure:  func(string, string, *report.Block) error { return errors.New("refused") },
		}.Run(ctx, env)
	}
	for args, want := range map[string]string{
		"--quick --rounds 3": "3 rounds of 1s",
		"-o json":            `"title": "5 rounds of 1m0s"`,
		"-o table":           "cairn: put: refused",
		"-o yaml":            `--output: unknown value "yaml"`,
		"--rounds 0":         "--rounds: got 0, want more than 0",
	} {
		var output strings.Builder
		cmd := failing.Command()
		cmd.SetArgs(strings.Fields(args))
		cmd.SetOut(&output)
		cmd.SetErr(&output)
		if err := cmd.Execute(); err == nil || !strings.Contains(output.String(), want) {
			t.Errorf("%s: got error %v and output %q, want an error and %q", args, err, &output, want)
		}
	}
}
