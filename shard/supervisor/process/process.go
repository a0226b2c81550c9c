package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Launcher starts the server of one copy, each time that it is needed. It delays the start of a server that keeps
// failing. Its methods must not be called concurrently.
type Launcher struct {
	// LogFile receives the output of the server. When it has grown to 32 MiB, its content moves to LogFile.1.
	LogFile string
	// PIDFile is optional. With it, a server outlives its agent, and the next agent gets it from Find; that works only
	// on Linux. Without it, Linux kills the server when the agent ends.
	PIDFile string

	last  *Process
	pause time.Duration // that came before the start of last
}

// Process is a running or exited server. It leads a process group, whose other members are killed when it exits. It is
// safe for concurrent use, and no method waits for a disk that hangs.
type Process struct {
	process   *os.Process
	logFile   string
	startedAt time.Time
	stopped   atomic.Bool // Stop was called while the process ran

	exited   chan struct{}
	exitedAt time.Time // set before exited is closed
	reason   error     // likewise
	explain  func() error
}

var errExitedNormally = errors.New("exit status 0")

// gate is a shell script that becomes the server once it has read a line. If the agent is killed before it has written
// the pid file, the script exits instead. So there is never a server that the next agent cannot find.
const gate = `read -r line && exec "$@" </dev/null`

// Command is like exec.CommandContext, for a tool that the agent runs to its end. The tool and its children are killed
// when ctx ends, and on Linux the tool is also killed when the agent exits.
func Command(ctx context.Context, program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.SysProcAttr = platform.DependentChild()
	cmd.Cancel = func() error { return platform.Kill(-cmd.Process.Pid) }
	return cmd
}

// Delay returns how long Start would wait now. There is no delay after a server that was ended by Stop, or has run for
// 10 s. After each other exit in a row, the delay doubles from 0.5 s to 10 s.
func (l *Launcher) Delay() time.Duration {
	if pause := l.nextPause(); pause > 0 {
		return max(pause-time.Since(l.last.exitedAt), 0)
	}
	return 0
}

// Start waits for Delay, and then starts cmd. It sets the standard files and the SysProcAttr of cmd, which must not
// have a context. ctx limits only the wait. Start fails if the previous server has not exited.
func (l *Launcher) Start(ctx context.Context, cmd *exec.Cmd) (*Process, error) {
	if l.last != nil && l.last.Running() {
		return nil, fmt.Errorf("the previous server (pid %d) has not exited", l.last.PID())
	}
	if err := cmp.Or(cmd.Err, tasks.Wait(ctx, l.Delay())); err != nil {
		return nil, err
	}
	log, err := os.OpenFile(l.LogFile, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd.Stdin, cmd.Stdout, cmd.Stderr = nil, log, log
	start := l.startDependent
	if l.PIDFile != "" {
		start = l.startIndependent
	}
	l.pause = l.nextPause()
	p, err := start(cmd)
	if err != nil { // it counts as a server that has exited at once
		l.last = &Process{startedAt: time.Now(), exitedAt: time.Now(), exited: make(chan struct{})}
		close(l.last.exited)
		return nil, err
	}
	l.last = p
	return p, nil
}

// Find returns the server that this launcher or an earlier agent has started, or nil if that server has exited. It does
// not mistake another process with the same pid for the server, even after a reboot.
func (l *Launcher) Find() (*Process, error) {
	if l.last != nil && l.last.Running() {
		return l.last, nil
	}
	recorded, err := os.ReadFile(l.PIDFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	var pid int
	if _, err := fmt.Sscan(string(recorded), &pid); err != nil || pid <= 0 { // the machine crashed during the write
		return nil, nil
	}
	// Get the handle first. If the identity matches afterwards, the handle belongs to the same process.
	process, err := os.FindProcess(pid)
	if err != nil {
		return nil, err
	}
	if identity, err := identify(pid); err != nil || identity != string(recorded) {
		_ = process.Release() // it cannot fail
		return nil, err
	}
	p := l.newProcess(process)
	p.startedAt = time.Time{} // it counts as a server that has run for long
	go func() {
		AwaitExit(context.Background(), pid, func() bool {
			identity, err := identify(pid)
			return err != nil || identity == string(recorded)
		})
		p.finish(errors.New("exit status unknown, because an earlier agent has started it"))
	}()
	l.last = p
	return p, nil
}

// PID returns the id of the process, which is also that of its process group.
func (p *Process) PID() int { return p.process.Pid }

// Exited returns a channel that is closed as soon as the process has exited.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Running reports whether the process has not exited yet.
func (p *Process) Running() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// Err returns nil while the process runs. Afterwards it always returns an error, with the exit status and the last
// lines of the log. It omits those lines if they cannot be read within tasks.Tick.
func (p *Process) Err() error {
	if p.Running() {
		return nil
	}
	return p.explain()
}

// Succeeded reports whether the process is known to have exited with the status 0. The status of a process that an
// earlier agent has started is unknown.
func (p *Process) Succeeded() bool { return !p.Running() && errors.Is(p.reason, errExitedNormally) }

// State returns what the kernel knows about the process now. It tells a busy server from one that hangs.
func (p *Process) State() State {
	if !p.Running() {
		return State{PID: p.PID()}
	}
	return ReadState(p.PID())
}

// Signal sends a signal to the process, but not to its children. It does nothing if the process has exited.
func (p *Process) Signal(sig syscall.Signal) { _ = p.process.Signal(sig) }

// Stop asks the process to exit with SIGTERM, even if it is suspended, and kills it after the limit. It returns when
// the process has exited, or with the error of ctx. A process that waits for a hung disk outlasts even SIGKILL.
func (p *Process) Stop(ctx context.Context, limit time.Duration) error {
	if !p.Running() {
		return nil
	}
	p.stopped.Store(true)
	p.Signal(syscall.SIGTERM)
	p.Signal(syscall.SIGCONT)
	defer time.AfterFunc(limit, p.Kill).Stop()
	select {
	case <-p.exited:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Kill sends SIGKILL to the process and its children. It does not wait: use Exited for that.
func (p *Process) Kill() {
	if p.Running() { // otherwise the id may belong to another group
		_ = platform.Kill(-p.PID()) // it may have just exited
		p.Signal(syscall.SIGKILL)   // it may have left its group
	}
}

func (l *Launcher) nextPause() time.Duration {
	p := l.last
	if p == nil || p.Running() || p.stopped.Load() || p.exitedAt.Sub(p.startedAt) >= stableAfter {
		return 0
	}
	return tasks.NextPause(l.pause, minRestartPause, maxRestartPause)
}

func (l *Launcher) startDependent(cmd *exec.Cmd) (*Process, error) {
	cmd.SysProcAttr = platform.DependentChild()
	var p *Process
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // Linux kills the child when the thread that started it ends
		defer runtime.UnlockOSThread()
		if err := cmd.Start(); err != nil {
			started <- err
			return
		}
		p = l.newProcess(cmd.Process)
		started <- nil
		p.finish(cmd.Wait())
	}()
	err := <-started
	return p, err
}

func (l *Launcher) startIndependent(cmd *exec.Cmd) (*Process, error) {
	file, err := os.OpenFile(l.PIDFile, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	cmd.Args = append([]string{"sh", "-c", gate, "sh", cmd.Path}, cmd.Args[1:]...)
	cmd.Path = "/bin/sh"
	cmd.SysProcAttr = platform.OwnSession()
	open, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	defer open.Close()
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := l.newProcess(cmd.Process)
	identity, err := identify(p.PID())
	go func() { p.finish(cmd.Wait()) }()
	if err != nil {
		return nil, err
	}
	if err := disk.Overwrite(file, identity); err != nil { // it needs no sync, because a reboot ends the server too
		return nil, err
	}
	_, err = fmt.Fprintln(open)
	return p, err
}

func (l *Launcher) newProcess(process *os.Process) *Process {
	p := &Process{process: process, logFile: l.LogFile, startedAt: time.Now(), exited: make(chan struct{})}
	p.explain = sync.OnceValue(p.describeExit)
	go func() {
		for {
			select {
			case <-p.exited:
				return
			case <-time.After(rotateInterval):
				_ = RotateLog(p.logFile) // the next attempt follows, and the agent warns of a disk that fills up
			}
		}
	}()
	return p
}

// finish records the exit, whose reason is nil for the status 0.
func (p *Process) finish(reason error) {
	_ = platform.Kill(-p.PID()) // orphans could keep the server's port, or write to its files
	p.reason = cmp.Or(reason, errExitedNormally)
	p.exitedAt = time.Now()
	close(p.exited)
}

func (p *Process) describeExit() error {
	tail := make(chan string, 1)
	go func() {
		text, _ := ReadLogTail(p.logFile) // the error names the file anyway
		tail <- lastLines(string(text))
	}()
	select {
	case lines := <-tail:
		if lines != "" {
			return fmt.Errorf("%w; its log ends with: %s (see %s)", p.reason, lines, p.logFile)
		}
	case <-time.After(tasks.Tick):
	}
	return fmt.Errorf("%w (see %s)", p.reason, p.logFile)
}
