package jepsen

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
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
	Failures []Failure         `json:"failures"`
	Hash     string            `json:"hash"` // see virtual.World.Hash
	Virtual  time.Duration     `json:"virtual_ns"`
	CPU      time.Duration     `json:"cpu_ns"`
	Reached  []string          `json:"reached"` // the messages that processes have logged
	Roles    *cluster.Roles    `json:"roles,omitempty"`
	Cuts     cluster.CutTotals `json:"cuts,omitempty"`
	Batched  uint64            `json:"batched,omitempty"`  // see StageReport
	Combined uint64            `json:"combined,omitempty"` // see StageReport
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
		w.Observe(func(e virtual.Event) bool {
			if name := cluster.StepName(e); e.Output != "" && !slices.Contains(out.Reached, name) {
				out.Reached = append(out.Reached, name)
			}
			return true
		})
		var report *Report
		report, failure = s.play(w, slog.New(slog.NewTextHandler(log, nil)))
		if failure == nil {
			out.Failures, out.Hash, out.Virtual = report.Failures, fmt.Sprintf("%016x", w.Hash()), w.Elapsed()
			out.Roles, out.Cuts = report.Roles, report.Cuts
			for _, stage := range report.Stages {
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
	Binary string   // absolute path of a binary from Build
	Env    []string // added to the environment of the processes
}

// Build builds linearizability/cmd/jepsen for virtual time into dir. root is the directory of the module, and planted
// maps the paths of files with planted bugs to their text. With cover, processes write the coverage of package node and
// below to $GOCOVERDIR.
func Build(ctx context.Context, root, dir string, planted map[string]string, cover bool) (*Player, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	p := &Player{Binary: filepath.Join(dir, "player")}
	args := []string{"build", "-o", p.Binary}
	if cover {
		args = append(args, "-cover", "-coverpkg=./node/...,./linearizability/cmd/jepsen")
	}
	return p, virtual.Build(ctx, root, dir, planted, append(args, "./linearizability/cmd/jepsen")...)
}

// Play runs a scenario, and writes its report into dir, which it empties first. A crash is a failure of the scenario,
// not an error.
func (p *Player) Play(ctx context.Context, s Scenario, dir string) (*Outcome, error) {
	err := errors.Join(os.RemoveAll(dir), os.MkdirAll(dir, 0o755), writeJSON(filepath.Join(dir, scenarioFile), s))
	if err != nil {
		return nil, err
	}
	var crash bytes.Buffer
	cmd := exec.CommandContext(ctx, p.Binary, "play")
	cmd.Dir, cmd.Stderr, cmd.SysProcAttr = dir, &crash, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Env = append(virtual.Environ(), p.Env...)
	err = cmd.Run()
	if cmd.ProcessState == nil || ctx.Err() != nil {
		return nil, errors.Join(err, ctx.Err())
	}
	out := &Outcome{}
	if err != nil {
		first, _, _ := strings.Cut(crash.String(), "\n")
		out.Failures = []Failure{{wholeRun, "no crash", fmt.Sprintf("%s (%v): see %s", first, err, crashFile)}}
		err = os.WriteFile(filepath.Join(dir, crashFile), crash.Bytes(), 0o644)
	} else if raw, missing := os.ReadFile(filepath.Join(dir, outcomeFile)); missing == nil {
		err = json.Unmarshal(raw, out)
	} else {
		err = missing
	}
	out.CPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	return out, err
}
