package cluster

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"syscall"
)

// Process is a child process that runs in the background.
type Process struct {
	cmd     *exec.Cmd
	logFile string
	exited  chan struct{}
}

// StartProcess starts a command, and appends its output to a log file. It keeps cmd.Stdout if the caller has set it.
func StartProcess(cmd *exec.Cmd, logFile string) (*Process, error) {
	output, err := os.OpenFile(logFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	defer output.Close() // the child has its own descriptor
	cmd.Stderr = output
	if cmd.Stdout == nil {
		cmd.Stdout = output
	}
	cmd.SysProcAttr = KillOnExit()
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &Process{cmd: cmd, logFile: logFile, exited: make(chan struct{})}
	go func() {
		_ = cmd.Wait() // Err reports the exit status
		close(p.exited)
	}()
	return p, nil
}

// KillOnExit returns attributes that make the kernel kill a child when this process ends. The child gets a process
// group, so that it receives no keyboard interrupts.
func KillOnExit() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
}

// Output runs a program, and returns its standard output. An error includes the program's standard error.
func Output(ctx context.Context, program string, args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stderr = &stderr
	output, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(stderr.Bytes()))
	}
	return output, nil
}

// Run is like Output, but discards the standard output.
func Run(ctx context.Context, program string, args ...string) error {
	_, err := Output(ctx, program, args...)
	return err
}

// Err returns nil while the process runs, and afterwards an error with its exit status.
func (p *Process) Err() error {
	select {
	case <-p.exited:
		return fmt.Errorf("process has ended (%s); see %s", p.cmd.ProcessState, p.logFile)
	default:
		return nil
	}
}

// Pid returns the ID of the process.
func (p *Process) Pid() int { return p.cmd.Process.Pid }

// CPUSeconds returns the CPU time of the process.
func (p *Process) CPUSeconds() (float64, error) {
	usage, err := UsageOf(p.Pid())
	return usage.CPUSeconds, cmp.Or(p.Err(), err)
}

// Signal sends a signal to the process.
func (p *Process) Signal(sig syscall.Signal) error { return p.cmd.Process.Signal(sig) }

// Wait waits until the process has ended.
func (p *Process) Wait() { <-p.exited }

// Kill kills the process if it still runs, and waits until it has ended.
func (p *Process) Kill() {
	_ = p.Signal(syscall.SIGKILL)
	p.Wait()
}
