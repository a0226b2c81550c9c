// Package server starts, stops and inspects the processes of a PostgreSQL server, and finds the programs for its
// version. It knows nothing of shards and roles.
package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Server is the set of PostgreSQL processes on one data directory. It has no state, because the processes outlive the
// agent, and an operator may start them too.
type Server struct {
	Installed *Installations // has the programs for the version of the data; may be nil
	Bin       string         // directory of the programs that are used otherwise
	Data      string
	LogFile   string // file for the output of the processes
	// Runner runs the tools, for example at a limited rate. nil stands for exec.Cmd.Run.
	Runner func(*exec.Cmd) error
	// Wrap is optional. It changes the command of the postmaster, which must keep the pid of that command.
	Wrap func(*exec.Cmd)
}

// ErrNotRunning means that the data directory has no postmaster.
var ErrNotRunning = errors.New("the server is not running")

// PIDFile is the content of postmaster.pid.
type PIDFile struct {
	PID, Port int
	SocketDir string
	Status    string // starting, ready, standby or stopping
}

// Path returns the path of a file in the data directory.
func (s Server) Path(name ...string) string { return filepath.Join(s.Data, filepath.Join(name...)) }

// ReadPIDFile returns the fields that the postmaster has written so far. The others are zero.
func (s Server) ReadPIDFile() (p PIDFile) {
	data, _ := os.ReadFile(s.Path("postmaster.pid")) // missing, or incomplete while the server starts
	lines := append(strings.Split(string(data), "\n"), make([]string, 7)...)
	p.PID, _ = strconv.Atoi(lines[0])
	p.Port, _ = strconv.Atoi(lines[3])
	p.SocketDir = lines[4]
	p.Status = strings.TrimSpace(lines[7])
	return p
}

// Running reports whether the postmaster is alive.
func (s Server) Running() bool { return s.owns(s.ReadPIDFile().PID, s.RealPath()) }

// IsStopping reports whether the postmaster shuts down. It then refuses logins, for as long as any session lasts.
func (s Server) IsStopping() bool { return s.ReadPIDFile().Status == "stopping" }

// processes returns the pids of the server's processes. It also finds the children of a postmaster that was killed,
// which may continue to commit.
func (s Server) processes() (pids []int) {
	entries, _ := os.ReadDir("/proc") // always readable on Linux
	dir := s.RealPath()
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil && s.owns(pid, dir) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// owns reports whether a process is part of the server. All of PostgreSQL's processes have the data directory as their
// working directory.
func (s Server) owns(pid int, dir string) bool {
	link := func(name string) string {
		// Readlink fails for other users' processes, and for zombies.
		target, _ := os.Readlink(fmt.Sprintf("/proc/%d/%s", pid, name))
		return strings.TrimSuffix(target, " (deleted)")
	}
	return link("cwd") == dir && filepath.Base(link("exe")) == "postgres" && sharesDir(pid, dir)
}

// sharesDir reports whether a path names the same directory for a process as for the agent, which it may not in a
// container. If the directory exists for neither, it compares the parent directories.
func sharesDir(pid int, dir string) bool {
	ours, err := os.Stat(dir)
	theirs, theirErr := os.Stat(fmt.Sprintf("/proc/%d/root%s", pid, dir))
	if missing, theirsMissing := os.IsNotExist(err), os.IsNotExist(theirErr); missing || theirsMissing {
		return missing && theirsMissing && sharesDir(pid, filepath.Dir(dir)) // ends at the agent's root, which exists
	}
	return err != nil || theirErr != nil || os.SameFile(ours, theirs)
}

// BinaryReplaced reports whether the program of the running postmaster has been replaced, as by a minor update.
func (s Server) BinaryReplaced() bool {
	program, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", s.ReadPIDFile().PID)) // fails if it has exited
	return strings.HasSuffix(program, " (deleted)") && disk.Exists(s.program("postgres"))
}

// RealPath resolves symbolic links, also if the data directory was deleted.
func (s Server) RealPath() string { return datadir.RealPath(s.Data) }

// Signal signals the postmaster, if it runs.
func (s Server) Signal(sig syscall.Signal) {
	if pid := s.ReadPIDFile().PID; s.owns(pid, s.RealPath()) {
		_ = syscall.Kill(pid, sig) // it may have just exited
	}
}

// AnyTitle makes SignalAll signal every process of the server.
const AnyTitle = ""

// SignalAll signals the processes whose title contains word, except for the given pids, and returns their number.
func (s Server) SignalAll(word string, sig syscall.Signal, except ...int) (n int) {
	for _, pid := range slices.DeleteFunc(s.processes(), func(pid int) bool { return slices.Contains(except, pid) }) {
		if title, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)); bytes.Contains(title, []byte(word)) &&
			syscall.Kill(pid, sig) == nil {
			n++
		}
	}
	return n
}

// Kill ends all processes without waiting for any session or standby.
func (s Server) Kill(ctx context.Context) error {
	p := s.ReadPIDFile()
	s.Signal(syscall.SIGKILL)
	err := tasks.Poll(ctx, func() (bool, error) {
		return s.SignalAll(AnyTitle, syscall.SIGKILL) == 0, nil
	})
	if err != nil {
		return fmt.Errorf("kill the server: %w", err)
	}
	// Remove the lock files. Otherwise the next server could mistake a zombie, or another process with the same pid,
	// for a running postmaster.
	lock := filepath.Join(p.SocketDir, fmt.Sprintf(".s.PGSQL.%d.lock", p.Port))
	if content, _ := os.ReadFile(lock); bytes.HasPrefix(content, fmt.Appendf(nil, "%d\n%s\n", p.PID, s.Data)) {
		_ = disk.RemoveFile(lock) // if this fails, the next start reports the stale file
	}
	return disk.RemoveFile(s.Path("postmaster.pid"))
}

// Stop shuts the server down, and kills it if the shutdown stalls.
func (s Server) Stop(ctx context.Context) error {
	s.Signal(syscall.SIGINT)
	s.SignalAll(AnyTitle, syscall.SIGCONT)
	s.awaitShutdown(ctx, StopTimeout)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return s.Kill(ctx)
}

// AwaitExit returns when the postmaster has exited, or after the timeout.
func (s Server) AwaitExit(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = tasks.Poll(ctx, func() (bool, error) { return !s.Running(), nil })
}

// Start starts the postmaster in its own Unix session (setsid), and returns when it has locked the data directory.
func (s Server) Start(ctx context.Context, options []string) error {
	log, err := os.OpenFile(s.LogFile, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(s.program("postgres"), append([]string{"-D", s.Data}, options...)...)
	cmd.Dir = s.Data
	cmd.Env = environment()
	cmd.Stdout = log
	cmd.Stderr = log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if s.Wrap != nil {
		s.Wrap(cmd)
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	// Wait even if ctx ends, because the next call would not find a server that has yet to write its pid file.
	ctx, exited := context.WithCancelCause(context.WithoutCancel(ctx))
	defer exited(nil)
	go func() { exited(cmd.Wait()) }()
	if tasks.Poll(ctx, func() (bool, error) { return s.ReadPIDFile().PID == cmd.Process.Pid, nil }) != nil {
		return s.ExitError(StartFailure)
	}
	return nil
}

// These patterns match the log lines that explain an exit. crash omits FATAL, because on a running server FATAL ends
// only one session.
var (
	StartFailure = regexp.MustCompile(
		`(?m)\b(?:FATAL|PANIC): +(.*)$|\bLOG: +(.* was terminated by signal .*|database system is ready.*)$`)
	Crash = regexp.MustCompile(
		`(?m)\bPANIC: +(.*)$|\bLOG: +(.* was terminated by signal .*|database system is ready.*)$`)
)

// ExitError describes why the server is not running, according to the last line of its log that matches.
func (s Server) ExitError(lines *regexp.Regexp) error {
	tail, err := process.ReadLogTail(s.LogFile)
	if err != nil {
		return ErrNotRunning
	}
	reason, panicked := "", false
	for _, m := range lines.FindAllSubmatch(tail, -1) {
		switch line := string(m[1]) + string(m[2]); {
		case strings.HasPrefix(line, "database system is ready"):
			reason, panicked = "", false
		case panicked && strings.Contains(line, "terminated by signal 6:"): // that is how a PANIC ends
		case !strings.HasPrefix(line, "terminating ") && !strings.HasPrefix(line, "the database system is"):
			// The two excluded messages are consequences of an exit, not its cause.
			reason, panicked = "; its last error: "+line, bytes.HasPrefix(m[0], []byte("PANIC"))
		}
	}
	return fmt.Errorf("%w%s (see %s)", ErrNotRunning, reason, s.LogFile)
}

// programError reports that one of PostgreSQL's programs has failed.
type programError struct {
	program string
	cause   error
	stderr  string // on one line
}

func (e *programError) Error() string { return fmt.Sprintf("%s: %v: %s", e.program, e.cause, e.stderr) }

func (e *programError) Unwrap() error { return e.cause }

// StderrOf returns what the program that caused err has printed, or "". The programs report their reasons only as text.
func StderrOf(err error) string {
	if failed, ok := errors.AsType[*programError](err); ok {
		return failed.stderr
	}
	return ""
}

// Run runs one of PostgreSQL's programs, and returns its output, also if it fails. The program is killed when ctx ends
// or the agent exits.
func (s Server) Run(ctx context.Context, program string, args ...string) (string, error) {
	return s.RunIn(ctx, "/", program, args...)
}

// RunIn is run with a working directory.
func (s Server) RunIn(ctx context.Context, dir, program string, args ...string) (string, error) {
	cmd := process.Command(ctx, s.program(program), args...)
	var stdout, stderr bytes.Buffer
	cmd.Dir = dir
	cmd.Env = environment()
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	cmd.WaitDelay = outputWait
	run := s.Runner
	if run == nil {
		run = (*exec.Cmd).Run
	}
	if err := run(cmd); err != nil {
		return stdout.String(), &programError{program, err, strings.Join(strings.Fields(stderr.String()), " ")}
	}
	return stdout.String(), nil
}

// ControlData returns the fields of pg_control, by the names that pg_controldata prints.
func (s Server) ControlData(ctx context.Context) (map[string]string, error) {
	out, err := s.Run(ctx, "pg_controldata", "-D", s.Data)
	if strings.Contains(out, "CRC checksum does not match") { // the program still exits with 0
		return nil, fmt.Errorf("%s is damaged, because its checksum is wrong", s.Path("global", "pg_control"))
	}
	fields := map[string]string{}
	for line := range strings.Lines(out) {
		name, value, _ := strings.Cut(line, ":")
		fields[name] = strings.TrimSpace(value)
	}
	return fields, err
}

// SystemID returns the identifier of the database cluster, or 0 if it cannot be read. It is the first field of
// pg_control in every version.
func (s Server) SystemID() uint64 {
	data, _ := os.ReadFile(s.Path("global", "pg_control"))
	return binary.NativeEndian.Uint64(append(data, make([]byte, 8)...))
}

// environment returns the agent's environment with messages in English.
func environment() (env []string) {
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "LC_") && !strings.HasPrefix(v, "LANG") {
			env = append(env, v)
		}
	}
	return append(env, "LANG=C.UTF-8")
}

// MarkStandby creates standby.signal, so that the server next starts as a standby. PostgreSQL reads the file only at a
// start, so lead also marks a running primary: after a crash or a restart by hand, that server does not accept writes.
func (s Server) MarkStandby() error {
	_, err := disk.WriteFile(s.Path("standby.signal"), "")
	return err
}

// Resolve makes a path from the server's settings absolute. Relative paths start at the data directory.
func (s Server) Resolve(path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return s.Path(path)
}
