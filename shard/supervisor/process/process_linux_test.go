package process

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func newLauncher(dir string, survives bool) *Launcher {
	l := &Launcher{LogFile: filepath.Join(dir, "log")}
	if survives {
		l.PIDFile = filepath.Join(dir, "pid")
	}
	return l
}

func startScript(t *testing.T, l *Launcher, script string) *Process {
	t.Helper()
	p, err := l.Start(t.Context(), exec.Command("sh", "-c", script))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Kill)
	return p
}

func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if tasks.Poll(ctx, func() (bool, error) { return done(), nil }) != nil {
		t.Fatalf("timed out waiting for %s", what)
	}
}

// loggedPID waits until a script has printed a process id.
func loggedPID(t *testing.T, l *Launcher) (pid int) {
	t.Helper()
	await(t, "a pid in the log", func() bool {
		log, _ := os.ReadFile(l.LogFile)
		_, err := fmt.Sscanf(string(log), "%d\n", &pid)
		return err == nil
	})
	return pid
}

func hasExited(pid int) func() bool {
	return func() bool { return strings.Contains("Z", ReadState(pid).State) }
}

func TestExitIsExplainedAndEndsChildren(t *testing.T) {
	for _, survives := range []bool{false, true} {
		l := newLauncher(t.TempDir(), survives)
		p := startScript(t, l, "sleep 600 & echo $!; echo one; echo two; echo no memory >&2; exit 3")
		<-p.Exited()
		want := "exit status 3; its log ends with: one | two | no memory (see " + l.LogFile + ")"
		if got := fmt.Sprint(p.Err()); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
		await(t, "the end of the child", hasExited(loggedPID(t, l)))
	}
}

func TestExitIsExplainedWhileLogHangs(t *testing.T) {
	l := newLauncher(t.TempDir(), false /* survives */)
	p := startScript(t, l, "rm "+l.LogFile+"; mkfifo "+l.LogFile)
	<-p.Exited()
	if got, want := fmt.Sprint(p.Err()), "exit status 0 (see "+l.LogFile+")"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	_ = os.WriteFile(l.LogFile, nil, 0o600) // releases the reader
}

func TestFailingServerIsDelayedUntilItIsStopped(t *testing.T) {
	l := newLauncher(t.TempDir(), false /* survives */)
	start := time.Now()
	for range 2 {
		<-startScript(t, l, "exit 1").Exited()
	}
	p := startScript(t, l, "exec sleep 600")
	if got, want := time.Since(start), 3*minRestartPause; got < want {
		t.Errorf("three starts took %s, want at least %s", got, want)
	}
	if _, err := l.Start(t.Context(), exec.Command("true")); err == nil {
		t.Error("a second server was started")
	}
	if err := p.Stop(t.Context(), time.Minute); err != nil || l.Delay() != 0 {
		t.Errorf("after Stop: got error %v and a delay of %s, want neither", err, l.Delay())
	}
}

func TestStopResumesServerAndKillsItAtLimit(t *testing.T) {
	for script, want := range map[string]struct {
		limit  time.Duration
		reason string
	}{
		"trap 'exit 4' TERM; kill -STOP $$; sleep 600 & wait": {time.Minute, "exit status 4"},
		"trap '' TERM; kill -STOP $$; sleep 600":              {time.Millisecond, "signal: killed"},
	} {
		p := startScript(t, newLauncher(t.TempDir(), true /* survives */), script)
		await(t, "the suspension", func() bool { return p.State().IsSuspended() })
		if err := p.Stop(t.Context(), want.limit); err != nil || !strings.HasPrefix(p.Err().Error(), want.reason) {
			t.Errorf("%s: got errors %v and %v, want only %s", script, err, p.Err(), want.reason)
		}
	}
}

// The test runs itself as the agent, in another process.
func TestKilledAgentLeavesOnlyServerWithPIDFile(t *testing.T) {
	if dir := os.Getenv("AGENT_DIR"); dir != "" {
		l := newLauncher(dir, os.Getenv("AGENT_SURVIVES") == "true")
		startScript(t, l, "echo $$; exec sleep 600")
		loggedPID(t, l)
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	}
	for _, survives := range []bool{false, true} {
		dir := t.TempDir()
		agent := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		agent.Env = append(os.Environ(), "AGENT_DIR="+dir, fmt.Sprint("AGENT_SURVIVES=", survives))
		if out, err := agent.CombinedOutput(); fmt.Sprint(err) != "signal: killed" {
			t.Fatalf("the agent has ended with %v: %s", err, out)
		}
		l := newLauncher(dir, survives)
		pid := loggedPID(t, l)
		if survives {
			p, err := l.Find()
			if err != nil || p == nil || p.PID() != pid || !p.Running() {
				t.Fatalf("got %+v and error %v, want the running process %d", p, err, pid)
			}
			p.Signal(syscall.SIGTERM)
			<-p.Exited()
		}
		await(t, "the end of the server", hasExited(pid))
		if p, err := newLauncher(dir, survives).Find(); p != nil || err != nil {
			t.Errorf("after the exit: got %+v and error %v, want neither", p, err)
		}
	}
}

func TestFindIgnoresOtherProcessWithSamePID(t *testing.T) {
	own, err := identify(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	fields := strings.Fields(own)
	for content, want := range map[string]bool{
		own:                                  true,
		fields[0] + " 1 " + fields[2] + "\n": false, // the pid was used again
		fields[0] + " " + fields[1] + " 1\n": false, // the machine has rebooted
		"\x00\x00":                           false,
	} {
		l := newLauncher(t.TempDir(), true /* survives */)
		if err := os.WriteFile(l.PIDFile, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if p, err := l.Find(); err != nil || (p != nil) != want {
			t.Errorf("%q: got %+v and error %v, want found = %t", content, p, err, want)
		}
	}
}

func TestServerDoesNotStartWithoutPIDFile(t *testing.T) {
	dir := t.TempDir()
	l := &Launcher{LogFile: filepath.Join(dir, "log"), PIDFile: "/dev/full"}
	cmd := exec.Command("touch", filepath.Join(dir, "started"))
	if _, err := l.Start(t.Context(), cmd); err == nil {
		t.Fatal("Start has succeeded")
	}
	await(t, "the end of the shell", hasExited(cmd.Process.Pid))
	if disk.Exists(filepath.Join(dir, "started")) {
		t.Error("the server has run")
	}
}
