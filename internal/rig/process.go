package rig

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// Commands is the prefix of the import paths of Cairn's programs.
const Commands = "github.com/cairndb/cairn/cmd/"

// Process is a child process that runs in the background. It ends with the test's process at the latest. Its methods
// are safe for concurrent use. A nil Process stands for one that has never started.
type Process struct {
	cmd    *exec.Cmd
	exited chan struct{}
}

// Start starts a command, and appends its output to a log file. It keeps cmd.Stdout if the caller has set it.
func Start(cmd *exec.Cmd, logFile string) (*Process, error) {
	return start(cmd, logFile, platform.DependentChild())
}

func start(cmd *exec.Cmd, logFile string, attributes *syscall.SysProcAttr) (*Process, error) {
	log, err := os.OpenFile(logFile, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return nil, err
	}
	defer func() { _ = log.Close() }() // only the child writes to it
	cmd.Stderr, cmd.SysProcAttr = log, attributes
	if cmd.Stdout == nil {
		cmd.Stdout = log
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &Process{cmd: cmd, exited: make(chan struct{})}
	go func() {
		_ = cmd.Wait() // Wait returns the exit status
		close(p.exited)
	}()
	return p, nil
}

// PID returns the id of the process.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Running reports whether the process has started and not exited. It may be suspended.
func (p *Process) Running() bool {
	if p == nil {
		return false
	}
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// Signal sends a signal if the process is running.
func (p *Process) Signal(sig syscall.Signal) {
	if p.Running() {
		_ = p.cmd.Process.Signal(sig) // fails only if the process has exited
	}
}

// Stop sends a signal if the process is running, and waits for its exit.
func (p *Process) Stop(sig syscall.Signal) {
	if p.Running() {
		p.Signal(sig)
		p.Wait()
	}
}

// Wait waits for the exit of the process.
func (p *Process) Wait() *os.ProcessState {
	<-p.exited
	return p.cmd.ProcessState
}

// Output runs a command, and returns its standard output, even if it fails. An error includes both outputs.
func Output(cmd *exec.Cmd) (string, error) {
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s%s", cmd, err, &stderr, out)
	}
	return string(out), err
}

// Build compiles programs into a new directory that all users can read. The caller removes it. The import paths are
// resolved in the module at moduleDir, or in the test's module if that is empty.
//
// Cairn's own programs are built without cgo, like a release. CGO_ENABLED=1 GOFLAGS=-race finds races in them.
func Build(moduleDir string, importPaths ...string) (dir string, _ error) {
	dir, err := publicTempDir()
	if err != nil {
		return "", err
	}
	cmd := exec.Command("go", append([]string{"build", "-trimpath", "-buildvcs=false", "-o", dir}, importPaths...)...)
	if strings.HasPrefix(importPaths[0], Commands) {
		cmd.Env = []string{"CGO_ENABLED=0"}
	}
	cmd.Env = append(cmd.Env, os.Environ()...)
	if moduleDir != "" {
		cmd.Dir, cmd.Env = moduleDir, append(cmd.Env, "GOWORK=off", "PWD="+moduleDir)
	}
	if _, err := Output(cmd); err != nil {
		_ = os.RemoveAll(dir) // the error of the build matters more
		return "", err
	}
	return dir, nil
}

// Poll repeats an attempt until it succeeds. After the timeout, or when ctx ends, it returns the last error. Its pauses
// grow up to maxPause. Tests poll because no event covers the state of several processes.
func Poll(ctx context.Context, timeout, maxPause time.Duration, attempt func() error) error {
	deadline := time.Now().Add(timeout)
	for pause := firstPause; ; pause = min(pause*5/4, maxPause) {
		err := attempt()
		if err == nil || time.Now().After(deadline) || !Sleep(ctx, min(pause, maxPause)) {
			return err
		}
	}
}

// Sleep lets time pass, and reports whether ctx is still running.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

var bugReport = regexp.MustCompile(`(?m)^(panic: |fatal error: |unexpected fault address|WARNING: DATA RACE).*` +
	`|invariant violated.*|a replica of this node differs.*`)

// FindBug returns the first line of a log with which a Go program or a node reports a bug, or nil. No fault excuses it.
func FindBug(log []byte) []byte { return bugReport.Find(log) }

// publicTempDir replaces testing.T.TempDir, which is too long for Unix sockets, and closed to the user of the servers.
func publicTempDir() (string, error) {
	dir, err := os.MkdirTemp("", "rig")
	if err != nil {
		return "", err
	}
	return dir, os.Chmod(dir, 0o755)
}
