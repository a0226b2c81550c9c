package start

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node"
)

// exitRestart is the exit code with which a node asks its supervisor to start it again: EX_TEMPFAIL of sysexits.h.
const exitRestart = 75

// restartCommandTimeout limits --restart-command. versionTimeout limits running "cairn version" with a new binary.
const (
	restartCommandTimeout = 10 * time.Minute
	versionTimeout        = 10 * time.Second
)

// launch is the state that a node's process leaves for the launcher and for the next process. It is kept in the file
// launch.json of the store.
type launch struct {
	Binary string `json:"binary,omitempty"` // version that the launcher starts; if empty, the launcher's own
	// Former is the version to return to if Binary fails. It is set only while Binary is on trial (see trialTime).
	Former    string `json:"former,omitempty"`
	Operation uint64 `json:"operation,omitempty"` // the rollout that requested the last restart
	Target    string `json:"target,omitempty"`    // the version that the rollout requested
	Failure   string `json:"failure,omitempty"`   // why the last restart failed, if it did
}

func launchFile(store string) string { return filepath.Join(store, "launch.json") }

func readLaunch(store string) (l launch, err error) {
	raw, err := os.ReadFile(launchFile(store))
	if errors.Is(err, fs.ErrNotExist) {
		return l, nil
	}
	damaged := false
	if err == nil {
		err = json.Unmarshal(raw, &l)
		damaged = err != nil
	}
	if err != nil {
		err = fmt.Errorf("cannot read %s: %w: delete it to start this binary", launchFile(store), err)
		if damaged || node.IsPermanent(err) {
			err = cli.ExitErrorf(exitPermanent, "%v", err)
		}
		return l, err
	}
	return l, nil
}

func (l launch) write(store string) error {
	raw, _ := json.Marshal(l) // cannot fail for strings and numbers
	return errors.Join(os.MkdirAll(store, 0o755), platform.WriteFile(launchFile(store), append(raw, '\n'), 0o644))
}

// process restarts this process for a rollout. It implements configsync.Process.
type process struct {
	store      string
	binaries   string // directory; empty unless a launcher has started this process
	launcher   string // the launcher's version, which is available even if it is not in binaries
	command    string // --restart-command
	supervised bool
	systemd    notifier
	log        *slog.Logger
	requested  chan *metapb.RestartTarget // capacity 1: a node restarts once
	onStopped  func()                     // ends the supervision of agents, so that command can stop them
	// onStarted starts the agents. They outlive the node, so a node that cannot open its store must not start them.
	onStarted func()
	// checkSettings returns an error if the next process would not accept its settings.
	checkSettings func() error
}

// CheckRestart implements configsync.Process.
func (p *process) CheckRestart(t *metapb.RestartTarget) error {
	if err := p.checkSettings(); err != nil {
		return err
	}
	if t.Binary == "" || t.Binary == p.launcher {
		return nil
	}
	return checkBinary(p.binaries, t.Binary)
}

// Restart implements configsync.Process.
func (p *process) Restart(t *metapb.RestartTarget) error {
	if err := p.CheckRestart(t); err != nil { // the files may have changed during the hand-over
		return err
	}
	l, _ := readLaunch(p.store) // an unreadable file is overwritten below
	l.Operation, l.Target, l.Failure = t.OpId, t.Binary, ""
	if t.Binary != "" {
		l.Binary, l.Former = t.Binary, cli.Version
	}
	if err := l.write(p.store); err != nil {
		return err
	}
	p.requested <- t
	return nil
}

// checkBinary returns an error unless an installed binary runs on this machine, and reports the version after which its
// directory is named.
func checkBinary(dir, want string) error {
	ctx, cancel := context.WithTimeout(context.Background(), versionTimeout)
	defer cancel()
	path := binaryPath(dir, want)
	out, err := exec.CommandContext(ctx, path, "version").Output()
	if err != nil {
		return fmt.Errorf("%s does not run: %w", path, err)
	}
	if words := strings.Fields(strings.ReplaceAll(string(out), ",", " ")); len(words) < 2 || words[1] != want {
		return fmt.Errorf("%s is not version %s: it prints %q", path, want, out)
	}
	return nil
}

// binaryPath returns the path of the binary of version v. This process's own version need not be installed in dir.
func binaryPath(dir, v string) string {
	path := filepath.Join(dir, filepath.Base(v), "cairn")
	if _, err := os.Stat(path); v == "" || err != nil && v == cli.Version {
		return ownBinary()
	}
	return path
}

// ownBinary returns a path of this process's binary. On Linux, the path is valid even if the file has been replaced.
func ownBinary() string {
	const running = "/proc/self/exe"
	path, _ := os.Executable()
	a, errA := os.Stat(path)
	if b, errB := os.Stat(running); errB == nil && (errA != nil || !os.SameFile(a, b)) {
		return running
	}
	return path
}

// Binaries implements configsync.Process.
func (p *process) Binaries() (versions []string) {
	if p.binaries == "" {
		return nil
	}
	entries, _ := os.ReadDir(p.binaries) // an unreadable directory counts as empty
	for _, e := range entries {
		_, parseErr := base.ParseRelease(e.Name())
		if _, err := exec.LookPath(filepath.Join(p.binaries, e.Name(), "cairn")); err == nil && parseErr == nil {
			versions = append(versions, e.Name())
		}
	}
	versions = append(versions, p.launcher)
	slices.Sort(versions)
	return slices.Compact(versions)
}

// LastFailure implements configsync.Process.
func (p *process) LastFailure() *metapb.RestartFailure {
	if l, _ := readLaunch(p.store); l.Failure != "" {
		return &metapb.RestartFailure{OpId: l.Operation, Binary: l.Target, Reason: l.Failure}
	}
	return nil
}

// endTrial records that this binary works, so that the launcher no longer returns to the former one.
func (p *process) endTrial() {
	if l, _ := readLaunch(p.store); l.Former != "" && l.Binary == cli.Version {
		l.Former = ""
		if err := l.write(p.store); err != nil {
			p.log.Warn("cannot record that the new binary works", "error", err)
		}
	}
}

// restart runs the operator's command after the node has stopped, then ends or replaces this process.
func (p *process) restart(ctx context.Context) error {
	p.onStopped()
	if p.command != "" {
		limited, cancel := context.WithTimeout(ctx, restartCommandTimeout)
		defer cancel()
		args := commandLine("/bin/sh", p.command)
		cmd := exec.CommandContext(limited, args[0], args[1:]...)
		cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stderr, os.Stderr, platform.OwnGroup()
		cmd.Cancel = func() error { return platform.Kill(-cmd.Process.Pid) }
		if err := cmd.Run(); err != nil && ctx.Err() == nil {
			l, _ := readLaunch(p.store)
			l.Failure = fmt.Sprintf("restarted, but its --restart-command failed: %v", err)
			p.log.Error("the restart command failed", "error", errors.Join(err, l.write(p.store)))
		}
	}
	if ctx.Err() != nil { // an operator, or the command itself, has asked this process to stop
		return nil
	}
	if p.supervised {
		return cli.ExitErrorf(exitRestart, "stopped for a restart")
	}
	self, err := exec.LookPath(os.Args[0]) // not os.Executable: a link may point to a new binary now
	if err != nil {
		return err
	}
	daemon.Flush(p.log)
	return syscall.Exec(self, os.Args, p.systemd.environ())
}

// commandLine returns the arguments that run a command in a shell. Without that shell, as in Cairn's image, they are
// the words of the command.
func commandLine(shell, command string) []string {
	if _, err := os.Stat(shell); errors.Is(err, fs.ErrNotExist) && strings.TrimSpace(command) != "" {
		return strings.Fields(command)
	}
	return []string{shell, "-c", command}
}

// exitPermanent is the exit code of a node that would fail again if it were restarted unchanged, so that a supervisor
// can leave it stopped. Codes up to 7 have other meanings for systemd or in other commands.
const exitPermanent = 10
