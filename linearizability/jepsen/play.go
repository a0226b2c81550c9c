package jepsen

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/instrument"
	"github.com/cairndb/cairn/linearizability/instrument/hook"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// Each scenario runs in a separate process, because a simulation cannot be cleaned up. The process reads and writes
// these files in its working directory, beside the report.
const (
	scenarioFile = "scenario.json"
	outcomeFile  = "outcome.json"
	logFile      = "merged.log" // the output of all nodes, commands and nemeses, in chronological order
	crashFile    = "crash.txt"  // the standard error of the process
)

// Outcome is the result of a scenario.
type Outcome struct {
	Failures []Failure     `json:"failures"`
	Hash     string        `json:"hash"` // see virtual.World.Hash
	Virtual  time.Duration `json:"virtual_ns"`
	CPU      time.Duration `json:"cpu_ns"`
	// Reached lists the messages that processes have logged, and the error branches that they have entered.
	Reached    []string              `json:"reached"`
	Situations linearizability.Reach `json:"situations,omitempty"`
	Faulty     time.Duration         `json:"faulty_ns"` // the part of Virtual during which a nemesis was active
	Scenario   Scenario              `json:"-"`         // with the limits that Player.Play has drawn
	Roles      *cluster.Roles        `json:"roles,omitempty"`
	Cuts       cluster.CutTotals     `json:"cuts,omitempty"`
	Judged     oracle.Totals         `json:"judged,omitempty"`
	Batched    uint64                `json:"batched,omitempty"`  // see StageReport
	Combined   uint64                `json:"combined,omitempty"` // see StageReport
}

// Play runs the scenario file of the working directory in this process. The binary must have been built by Build.
func Play() error {
	s, err := ReadScenario(scenarioFile)
	if err != nil {
		return err
	}
	log, err := os.OpenFile(logFile, os.O_WRONLY|os.O_CREATE|os.O_TRUNC|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	go virtual.EnforceLimits(int64(1 + s.Nodes/10))
	var out Outcome
	var failure error
	err = virtual.Run(s.Seed, log, func(w *virtual.World) {
		reached := map[string]bool{}
		hook.OnBranch = func(position string) { reached[position] = true }
		w.Observe(func(e virtual.Event) bool {
			if e.Output != "" {
				reached[cluster.StepName(e)] = true
			}
			return true
		})
		var report *Report
		report, failure = s.play(w, slog.New(slog.NewTextHandler(log, nil)))
		if failure == nil {
			out.Failures, out.Hash, out.Virtual = report.Failures, fmt.Sprintf("%016x", w.Hash()), w.Elapsed()
			out.Roles, out.Cuts, out.Judged = report.Roles, report.Cuts, report.Judged
			out.Reached, out.Situations = slices.Sorted(maps.Keys(reached)), report.Situations
			for _, stage := range report.Stages {
				for _, rd := range stage.Rounds {
					out.Faulty += seconds(rd.Healed - rd.Begin)
				}
				out.Batched += stage.Batched
				out.Combined += stage.Combined
			}
		}
	})
	if err = errors.Join(err, failure); err != nil {
		return err
	}
	return writeJSON(outcomeFile, out)
}

// ReadScenario reads and validates a scenario file.
func ReadScenario(path string) (s Scenario, err error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return s, err
	}
	in := json.NewDecoder(bytes.NewReader(raw))
	in.DisallowUnknownFields()
	if err = in.Decode(&s); err == nil {
		err = s.Validate()
	}
	if err != nil {
		return s, fmt.Errorf("%s: %w", path, err)
	}
	return s, nil
}

func writeJSON(path string, v any) error {
	raw, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(raw, '\n'), 0o644)
}

// Player runs scenarios, each in a new process. It is safe for concurrent use.
type Player struct {
	Binary  string              // absolute path of linearizability/cmd/jepsen, built for virtual time
	Program *instrument.Program // describes the product in Binary
	Env     []string            // added to the environment of the processes
}

// Build builds linearizability/cmd/jepsen for virtual time into dir. root is the directory of the module, and planted
// maps the paths of files with planted bugs to their text.
func Build(ctx context.Context, root, dir string, planted map[string]string) (*Player, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	p := &Player{Binary: filepath.Join(dir, "player")}
	p.Program, err = instrument.Rewrite(root, nil /* changed */)
	if err != nil {
		return nil, err
	}
	return p, virtual.Build(ctx, root, dir, planted, "build", "-o", p.Binary, "./linearizability/cmd/jepsen")
}

// Play runs a scenario, and writes its report into dir, which it empties first. A crash is a failure of the scenario,
// not an error.
func (p *Player) Play(ctx context.Context, s Scenario, dir string) (*Outcome, error) {
	limits, err := s.drawLimits(p.Program.Limits)
	if err != nil {
		return nil, err
	}
	err = errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o755), writeJSON(filepath.Join(dir, scenarioFile), s))
	if err != nil {
		return nil, err
	}
	var crash bytes.Buffer
	cmd := exec.CommandContext(ctx, p.Binary, "play")
	cmd.Dir, cmd.Stderr, cmd.SysProcAttr = dir, &crash, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Env = slices.Concat(virtual.Environ(), p.Env, []string{limits})
	err = cmd.Run()
	if cmd.ProcessState == nil || ctx.Err() != nil {
		return nil, errors.Join(err, ctx.Err())
	}
	out := &Outcome{Scenario: s}
	if err != nil {
		what := fmt.Sprintf("%s (%v): see %s", describeCrash(crash.String()), err, crashFile)
		out.Failures = []Failure{{wholeRun, "no crash", what}}
		err = os.WriteFile(filepath.Join(dir, crashFile), crash.Bytes(), 0o644)
	} else if raw, missing := os.ReadFile(filepath.Join(dir, outcomeFile)); missing == nil {
		err = json.Unmarshal(raw, out)
	} else {
		err = missing
	}
	out.CPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	return out, err
}

// stackFrame matches the position of a frame in the stack of a goroutine, unless it is in the standard library.
var stackFrame = regexp.MustCompile(`(?m)^\t(\w+\.\w+/\S+)`)

// describeCrash returns the first line of a crash, and the place at which it has happened.
func describeCrash(text string) string {
	first, _, _ := strings.Cut(text, "\n")
	_, stack, _ := strings.Cut(text, "\ngoroutine ")
	stack, _, _ = strings.Cut(stack, "\n\n")
	for _, frame := range stackFrame.FindAllStringSubmatch(stack, -1) {
		if !strings.Contains(frame[1], "/internal/assert/") {
			return first + ", at " + frame[1]
		}
	}
	return first
}

// drawLimits replaces VariedPercent by values in Limits, and returns the entry of the environment that puts them in
// force. Each bound of a limit is as likely as all values between them, of which each order of magnitude is equally
// likely.
func (s *Scenario) drawLimits(declared []instrument.Limit) (env string, err error) {
	r, values := base.NewRand(s.Seed^limitsSalt), map[string]int64{}
	var entries []string
	for _, l := range declared {
		value, given := s.Limits[l.Name]
		if !given && r.Int63n(100) >= s.VariedPercent {
			continue
		}
		if !given {
			ratio := math.Pow(float64(l.Max+1)/float64(l.Min+1), float64(r.Int63n(100))/100)
			value = cluster.OneOf(r, l.Min, l.Max, max(l.Min, int64(float64(l.Min+1)*ratio)-1))
		}
		values[l.Name], entries = value, append(entries, fmt.Sprint(l.Name, "=", value))
	}
	for name := range s.Limits {
		if _, known := values[name]; !known {
			return "", fmt.Errorf("unknown limit %s: it needs a comment such as: varies in [1, 64]", name)
		}
	}
	s.Limits, s.VariedPercent = values, 0
	return hook.LimitsVariable + "=" + strings.Join(entries, ","), nil
}
