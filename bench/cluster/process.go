package cluster

import (
	"cmp"
	"context"
	"fmt"
	"os/exec"
	"syscall"

	"github.com/cairndb/cairn/internal/rig"
)

// Process is a child process that runs in the background.
type Process struct {
	*rig.Process
	logFile string
}

// StartProcess starts a command, and appends its output to a log file. It keeps cmd.Stdout if the caller has set it.
func StartProcess(cmd *exec.Cmd, logFile string) (*Process, error) {
	p, err := rig.Start(cmd, logFile)
	if err != nil {
		return nil, err
	}
	return &Process{p, logFile}, nil
}

// Output runs a program, and returns its standard output. An error includes the program's standard error.
func Output(ctx context.Context, program string, args ...string) ([]byte, error) {
	output, err := rig.Output(exec.CommandContext(ctx, program, args...))
	return []byte(output), err
}

// Run is like Output, but discards the standard output.
func Run(ctx context.Context, program string, args ...string) error {
	_, err := Output(ctx, program, args...)
	return err
}

// Err returns nil while the process runs, and afterwards an error with its exit status.
func (p *Process) Err() error {
	if p.Running() {
		return nil
	}
	return fmt.Errorf("process has ended (%s); see %s", p.Wait(), p.logFile)
}

// CPUSeconds returns the CPU time of the process.
func (p *Process) CPUSeconds() (float64, error) {
	usage, err := UsageOf(p.PID())
	return usage.CPUSeconds, cmp.Or(p.Err(), err)
}

// Signal sends a signal to the process. It fails if the process has already ended.
func (p *Process) Signal(sig syscall.Signal) error {
	err := p.Err()
	p.Process.Signal(sig)
	return err
}

// Kill kills the process if it still runs, and waits until it has ended.
func (p *Process) Kill() { p.Stop(syscall.SIGKILL) }
