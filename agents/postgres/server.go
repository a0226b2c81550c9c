package postgres

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// server is the set of PostgreSQL processes on one data directory. It has no state, because the processes outlive the
// agent, and an operator may start them too.
type server struct {
	installed *installations // has the programs for the version of the data; may be nil
	bin       string         // directory of the programs that are used otherwise
	data      string
	log       string // file for the output of the processes
}

var errNotRunning = errors.New("the server is not running")

// pidFile is the content of postmaster.pid.
type pidFile struct {
	pid, port int
	socketDir string
	status    string // starting, ready, standby or stopping
}

func (s server) path(name ...string) string { return filepath.Join(s.data, filepath.Join(name...)) }

func (s server) readPIDFile() (p pidFile) {
	data, _ := os.ReadFile(s.path("postmaster.pid")) // missing, or incomplete while the server starts
	lines := append(strings.Split(string(data), "\n"), make([]string, 7)...)
	p.pid, _ = strconv.Atoi(lines[0])
	p.port, _ = strconv.Atoi(lines[3])
	p.socketDir, p.status = lines[4], strings.TrimSpace(lines[7])
	return p
}

// running reports whether the postmaster is alive.
func (s server) running() bool { return s.owns(s.readPIDFile().pid, s.realPath()) }

// isStopping reports whether the postmaster shuts down. It then refuses logins, for as long as any session lasts.
func (s server) isStopping() bool { return s.readPIDFile().status == "stopping" }

// processes returns the pids of the server's processes. It also finds the children of a postmaster that was killed,
// which may continue to commit.
func (s server) processes() (pids []int) {
	entries, _ := os.ReadDir("/proc") // always readable on Linux
	dir := s.realPath()
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil && s.owns(pid, dir) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// owns reports whether a process is part of the server. All of PostgreSQL's processes have the data directory as their
// working directory.
func (s server) owns(pid int, dir string) bool {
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

// binaryReplaced reports whether the program of the running postmaster has been replaced, as by a minor update.
func (s server) binaryReplaced() bool {
	program, _ := os.Readlink(fmt.Sprintf("/proc/%d/exe", s.readPIDFile().pid)) // fails if it has exited
	return strings.HasSuffix(program, " (deleted)") && exists(s.program("postgres"))
}

// realPath resolves symbolic links, also if the data directory was deleted.
func (s server) realPath() string {
	if dir, err := filepath.EvalSymlinks(s.data); err == nil {
		return dir
	}
	dir := s.data
	if target, err := os.Readlink(dir); err == nil { // the directory behind the link is being replaced
		dir = filepath.Clean(target)
		if !filepath.IsAbs(target) {
			dir = filepath.Join(filepath.Dir(s.data), target)
		}
	}
	parent, err := filepath.EvalSymlinks(filepath.Dir(dir))
	if err != nil {
		return dir
	}
	return filepath.Join(parent, filepath.Base(dir))
}

// signal signals the postmaster, if it runs.
func (s server) signal(sig syscall.Signal) {
	if pid := s.readPIDFile().pid; s.owns(pid, s.realPath()) {
		_ = syscall.Kill(pid, sig) // it may have just exited
	}
}

// anyTitle makes signalAll signal every process of the server.
const anyTitle = ""

// signalAll signals the processes whose title contains word, except for the given pids, and returns their number.
func (s server) signalAll(word string, sig syscall.Signal, except ...int) (n int) {
	for _, pid := range slices.DeleteFunc(s.processes(), func(pid int) bool { return slices.Contains(except, pid) }) {
		if title, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)); bytes.Contains(title, []byte(word)) &&
			syscall.Kill(pid, sig) == nil {
			n++
		}
	}
	return n
}

// kill ends all processes without waiting for any session or standby.
func (s server) kill(ctx context.Context) error {
	p := s.readPIDFile()
	s.signal(syscall.SIGKILL)
	if err := poll(ctx, func() (bool, error) { return s.signalAll(anyTitle, syscall.SIGKILL) == 0, nil }); err != nil {
		return fmt.Errorf("kill the server: %w", err)
	}
	// Remove the lock files. Otherwise the next server could mistake a zombie, or another process with the same pid,
	// for a running postmaster.
	lock := filepath.Join(p.socketDir, fmt.Sprintf(".s.PGSQL.%d.lock", p.port))
	if content, _ := os.ReadFile(lock); bytes.HasPrefix(content, fmt.Appendf(nil, "%d\n%s\n", p.pid, s.data)) {
		_ = os.Remove(lock) // if this fails, the next start reports the stale file
	}
	return os.RemoveAll(s.path("postmaster.pid"))
}

// stop shuts the server down, and kills it if the shutdown stalls.
func (s server) stop(ctx context.Context) error {
	s.signal(syscall.SIGINT)
	s.signalAll(anyTitle, syscall.SIGCONT)
	s.awaitShutdown(ctx, stopTimeout)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return s.kill(ctx)
}

// awaitExit returns when the postmaster has exited, or after the timeout.
func (s server) awaitExit(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = poll(ctx, func() (bool, error) { return !s.running(), nil })
}

// start starts the postmaster in its own Unix session (setsid), and returns when it has locked the data directory.
func (s server) start(ctx context.Context, options []string) error {
	log, err := os.OpenFile(s.log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(s.program("postgres"), append([]string{"-D", s.data}, options...)...)
	cmd.Dir, cmd.Env = s.data, environment()
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	// Wait even if ctx ends, because the next call would not find a server that has yet to write its pid file.
	ctx, exited := context.WithCancelCause(context.WithoutCancel(ctx))
	defer exited(nil)
	go func() { exited(cmd.Wait()) }()
	if poll(ctx, func() (bool, error) { return s.readPIDFile().pid == cmd.Process.Pid, nil }) != nil {
		return s.exitError(startFailure)
	}
	return nil
}

// These patterns match the log lines that explain an exit. crash omits FATAL, because on a running server FATAL ends
// only one session.
var (
	startFailure = regexp.MustCompile(
		`(?m)\b(?:FATAL|PANIC): +(.*)$|\bLOG: +(.* was terminated by signal .*|database system is ready.*)$`)
	crash = regexp.MustCompile(
		`(?m)\bPANIC: +(.*)$|\bLOG: +(.* was terminated by signal .*|database system is ready.*)$`)
)

// exitError describes why the server is not running, according to the last line of its log that matches.
func (s server) exitError(lines *regexp.Regexp) error {
	tail, err := s.readLogTail()
	if err != nil {
		return errNotRunning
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
	return fmt.Errorf("%w%s (see %s)", errNotRunning, reason, s.log)
}

func (s server) readLogTail() ([]byte, error) {
	f, err := os.Open(s.log)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	_, _ = f.Seek(-logTailBytes, io.SeekEnd) // a shorter log is read from its start
	return io.ReadAll(f)
}

// rotateLog copies and truncates the log, because the processes keep it open.
func (s server) rotateLog() error {
	if info, err := os.Stat(s.log); err != nil || info.Size() < maxLogBytes {
		return nil
	}
	return errors.Join(copyFile(s.log, s.log+".1"), os.Truncate(s.log, 0))
}

// programError reports that one of PostgreSQL's programs has failed.
type programError struct {
	program string
	cause   error
	stderr  string // on one line
}

func (e *programError) Error() string { return fmt.Sprintf("%s: %v: %s", e.program, e.cause, e.stderr) }
func (e *programError) Unwrap() error { return e.cause }

// stderrOf returns what the program that caused err has printed, or "". The programs report their reasons only as text.
func stderrOf(err error) string {
	if failed, ok := errors.AsType[*programError](err); ok {
		return failed.stderr
	}
	return ""
}

// run runs one of PostgreSQL's programs, and returns its output, also if it fails. The program is killed when ctx ends
// or the agent exits.
func (s server) run(ctx context.Context, program string, args ...string) (string, error) {
	return s.runIn(ctx, "/", program, args...)
}

// runIn is run with a working directory.
func (s server) runIn(ctx context.Context, dir, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, s.program(program), args...)
	var stderr bytes.Buffer
	cmd.Dir = dir
	cmd.Env = environment()
	cmd.Stderr = &stderr
	cmd.SysProcAttr = platform.DependentChild()
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	cmd.WaitDelay = outputWait
	out, err := cmd.Output()
	if err != nil {
		return string(out), &programError{program, err, strings.Join(strings.Fields(stderr.String()), " ")}
	}
	return string(out), nil
}

// controlData returns the fields of pg_control, by the names that pg_controldata prints.
func (s server) controlData(ctx context.Context) (map[string]string, error) {
	out, err := s.run(ctx, "pg_controldata", "-D", s.data)
	fields := map[string]string{}
	for line := range strings.Lines(out) {
		name, value, _ := strings.Cut(line, ":")
		fields[name] = strings.TrimSpace(value)
	}
	return fields, err
}

// systemID returns the identifier of the database cluster, or 0 if it cannot be read. It is the first field of
// pg_control in every version.
func (s server) systemID() uint64 {
	data, _ := os.ReadFile(s.path("global", "pg_control"))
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

// poll calls f until it returns true or an error, or until ctx ends.
func poll(ctx context.Context, f func() (bool, error)) error {
	for start := time.Now(); ; {
		if done, err := f(); done || err != nil {
			return err
		}
		if err := wait(ctx, pollInterval(start)); err != nil {
			return err
		}
	}
}

func pollInterval(start time.Time) time.Duration {
	return min(max(time.Since(start)/10, pollMin), tick)
}

func wait(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}

func copyFile(from, to string) error {
	data, err := os.ReadFile(from)
	if err == nil {
		_, err = writeFile(to, string(data))
	}
	return err
}
