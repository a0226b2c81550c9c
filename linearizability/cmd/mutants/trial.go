package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/linearizability/instrument"
	"github.com/cairndb/cairn/linearizability/jepsen"
	"github.com/cairndb/cairn/linearizability/mutants"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// trial is a test or a seed, which can run with or without a planted bug.
type trial struct {
	name    string // identifies the trial among those of its program
	program program
	timeout time.Duration
	// run runs a binary of the program, with additional entries in its environment.
	run func(ctx context.Context, binary string, env []string) (outcome, error)
}

// outcome is the result of one run of a trial.
type outcome struct {
	failure string // one line; empty if the trial has passed
	cpu     time.Duration
}

const (
	// seedTimeout ends a seed that hangs. A seed usually takes less than ten seconds.
	seedTimeout = 10 * time.Minute
	// inVirtualTime starts the pattern of a test that node/e2e runs in a second binary, built for virtual time.
	inVirtualTime = "TestInVirtualTime/"
	scenarioDir   = "linearizability/jepsen/testdata/scenarios"
)

var (
	// goTestFlag matches the flags of go test that have the prefix "test." in a test binary.
	goTestFlag = regexp.MustCompile(`^-(run|skip|short|count|timeout)\b`)
	// failureLine matches the line in which a test, the simulator or Go's runtime reports a failure.
	failureLine = regexp.MustCompile(`(?m)(--- FAIL: |^VIOLATION |^panic: |^fatal error: ).*`)
)

// testTrial returns the trial for the arguments of go test, of which the first is the package.
func testTrial(root string, args []string, timeout time.Duration) trial {
	p, flags := program{pkg: args[0], tests: true}, []string{"-test.v", "-test.failfast"}
	rest := args[1:]
	if i := slices.Index(rest, "-tags"); i >= 0 && i+1 < len(rest) {
		p.tags = rest[i+1]
		rest = slices.Concat(rest[:i], rest[i+2:])
	}
	for _, arg := range rest {
		if pattern, ok := strings.CutPrefix(arg, inVirtualTime); ok {
			p.virtual = true
			arg = pattern
		}
		flags = append(flags, goTestFlag.ReplaceAllString(arg, "-test.$1"))
	}
	run := func(ctx context.Context, binary string, env []string) (outcome, error) {
		cmd := exec.CommandContext(ctx, binary, flags...)
		cmd.Dir = filepath.Join(root, p.pkg)
		// A property test need neither shrink nor save a failure that is expected.
		cmd.Env = slices.Concat(os.Environ(), env, []string{"RAPID_NOFAILFILE=true", "RAPID_SHRINKTIME=1ms"})
		if p.virtual {
			log, err := os.Create(os.DevNull)
			if err != nil {
				return outcome{}, err
			}
			defer log.Close()
			cmd.Env = append(virtual.Environ(), env...)
			cmd.ExtraFiles = []*os.File{log}
		} else { // the programs that a test builds need the bugs too
			overlay := filepath.Join(filepath.Dir(binary), mutants.OverlayFile)
			cmd.Env = append(cmd.Env, "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+overlay)
		}
		o, output, err := execute(cmd)
		hasRun := strings.Contains(output, "--- PASS: ") && !strings.Contains(output, "no tests to run")
		if err == nil && o.failure == "" && !hasRun {
			err = errors.New("no test matches, or all are skipped")
		}
		return o, err
	}
	return trial{strings.Join(args, " "), p, timeout, run}
}

// simTrial returns the trial for a seed of the simulator.
func simTrial(seed uint64) trial {
	run := func(ctx context.Context, binary string, env []string) (outcome, error) {
		cmd := exec.CommandContext(ctx, binary, "run", "--seed", fmt.Sprint(seed))
		cmd.Env = slices.Concat(os.Environ(), env, []string{"GOMAXPROCS=1", "GOGC=400"}) // one goroutine, a small heap
		o, _, err := execute(cmd)
		return o, err
	}
	return trial{fmt.Sprint("seed ", seed), program{pkg: "./linearizability/cmd/sim"}, seedTimeout, run}
}

// virtualTrial returns the trial for a seed of a virtual cluster. Without a scenario file, the seed draws the scenario.
func virtualTrial(root string, product *instrument.Program, file string, seed uint64) trial {
	run := func(ctx context.Context, binary string, env []string) (outcome, error) {
		dir, err := os.MkdirTemp(filepath.Dir(binary), "report")
		if err != nil {
			return outcome{}, err
		}
		defer os.RemoveAll(dir)
		s := jepsen.Draw(seed, jepsen.RandomSize)
		if file != "" {
			if s, err = jepsen.ReadScenario(filepath.Join(root, scenarioDir, file)); err != nil {
				return outcome{}, err
			}
			s.Seed = seed
		}
		played, err := (&jepsen.Player{Binary: binary, Program: product, Env: env}).Play(ctx, s, dir)
		if err != nil {
			return outcome{}, err
		}
		o := outcome{cpu: played.CPU}
		if len(played.Failures) > 0 {
			o.failure, _, _ = strings.Cut(played.Failures[0].Checker+": "+played.Failures[0].What, "\n")
		}
		return o, nil
	}
	p := program{pkg: "./linearizability/cmd/jepsen", virtual: true}
	return trial{strings.TrimSpace(fmt.Sprint(file, " seed ", seed)), p, seedTimeout, run}
}

// execute runs a command. It returns an error if the command fails without reporting a failure, as after a wrong flag.
func execute(cmd *exec.Cmd) (o outcome, output string, err error) {
	cmd.WaitDelay = time.Second // the children of a killed test may keep its output open
	raw, err := cmd.CombinedOutput()
	output = string(raw)
	if state := cmd.ProcessState; state != nil {
		o.cpu = state.UserTime() + state.SystemTime()
	}
	if err != nil {
		o.failure = failureLine.FindString(output)
		if o.failure == "" {
			return o, output, fmt.Errorf("%w: %.200q", err, output)
		}
	}
	return o, output, nil
}
