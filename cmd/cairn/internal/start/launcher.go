package start

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// launchedEnv tells a node that a launcher has started it. Its value is the version of the launcher.
const launchedEnv = "CAIRN_LAUNCHED"

// A new binary is on trial until it has served for trialTime. An attempt fails if the node exits with an error, or is
// still on trial after trialTimeout. After trialAttempts failures, the launcher returns to the former binary. All
// attempts together fit into the default deadline of a rollout.
const (
	trialTime     = 30 * time.Second
	trialTimeout  = 150 * time.Second
	trialAttempts = 3
)

// runLauncher runs the node in a child process, with the binary that the last upgrade has chosen. A new binary that
// does not start cannot ask the cluster what to do, so the launcher itself returns to the former binary. It also starts
// the child again for a rolling restart. In all other cases it exits when the node exits, with the same code.
func runLauncher(ctx context.Context, store, binaries string, log *slog.Logger) error {
	for failures, retriedTarget := 0, false; ; {
		l, err := readLaunch(store)
		if _, statErr := os.Stat(filepath.Join(binaries, cli.Version)); err == nil && l.Binary == "" && statErr == nil {
			l.Binary = cli.Version // pin it, so that installing a newer package does not upgrade the node
			err = l.write(store)
		}
		if err != nil {
			return err
		}
		code, err := runChild(ctx, binaryPath(binaries, l.Binary), store, l)
		after, _ := readLaunch(store)
		switch {
		case ctx.Err() == nil && code == exitRestart:
			failures = 0
		case ctx.Err() == nil && after.Former != "" && after.Binary == l.Binary && err != nil:
			log.Warn("the new binary has failed", "version", l.Binary, "error", err)
			failures++
			if failures < trialAttempts {
				continue
			}
			log.Error("returning to the former binary", "version", after.Former)
			failures = 0
			after.Failure = fmt.Sprintf("could not start %s (%v), and runs %s again", l.Binary, err, after.Former)
			after.Binary, after.Former = after.Former, ""
			if err := after.write(store); err != nil {
				return fmt.Errorf("cannot write %s: %w", launchFile(store), err)
			}
		case code == exitPermanent && !retriedTarget && after.Failure != "" &&
			after.Target != "" && after.Target != after.Binary:
			// If the upgrade was finalized meanwhile, only the new binary can run. But the former binary may also have
			// failed for another reason, such as wrong permissions, so the new binary must pass its trial again.
			log.Error("the former binary cannot run; trying the new one again, in case the upgrade was finalized",
				"version", after.Target)
			retriedTarget = true
			after.Binary, after.Former, after.Failure = after.Target, after.Binary, ""
			if err := after.write(store); err != nil {
				return fmt.Errorf("cannot write %s: %w", launchFile(store), err)
			}
		case err != nil:
			return cli.ExitErrorf(max(code, cli.ExitFailed),
				"the node has ended: %v; %s (%s selects its version)", err, cli.CauseIsAbove, launchFile(store))
		default:
			return nil
		}
	}
}

// runChild runs a binary with this process's arguments until it ends. When ctx ends, it asks the child to stop.
func runChild(ctx context.Context, path, store string, started launch) (code int, err error) {
	cmd := exec.Command(path, os.Args[1:]...)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), launchedEnv+"="+cli.Version), os.Stdout, os.Stderr
	// Give the child its own process group. Otherwise Ctrl-C would signal it twice, from the terminal and from the
	// launcher, and the second signal would kill it. The child also must not outlive a launcher that is killed.
	cmd.SysProcAttr = platform.DependentChild()
	runtime.LockOSThread() // the child is killed when this thread ends
	defer runtime.UnlockOSThread()
	if err := cmd.Start(); err != nil {
		return cli.ExitFailed, err
	}
	defer context.AfterFunc(ctx, func() { _ = cmd.Process.Signal(syscall.SIGTERM) })()
	defer time.AfterFunc(trialTimeout, func() {
		if now, _ := readLaunch(store); stillOnTrial(started, now) {
			_ = cmd.Process.Kill()
		}
	}).Stop()
	err = cmd.Wait()
	return cmd.ProcessState.ExitCode(), err
}

// stillOnTrial reports whether a child was started on trial, and has not passed the trial yet. It compares the binaries
// because, after a rollback, the file describes the trial of the next child.
func stillOnTrial(started, now launch) bool {
	return started.Former != "" && now.Former != "" && now.Binary == started.Binary
}
