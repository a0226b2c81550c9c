// Package tool runs the programs that check and move snapshots. Their duration grows with the size of the data, so the
// package ends a program only when it has stopped making progress.
package tool

import (
	"context"
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// ErrStalled reports that Watch has ended some work.
var ErrStalled = fmt.Errorf("no progress for %s", stallTimeout)

// logTime starts each entry of rclone's log.
var logTime = regexp.MustCompile(`(?m)^\d{4}/\d\d/\d\d \d\d:\d\d:\d\d `)

// Run runs a program with exactly the variables in env, and returns its trimmed output. An error includes the cause
// that the program has printed, and wraps the *exec.ExitError if there is one.
func Run(ctx context.Context, env []string, program string, args ...string) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var stdout, stderr strings.Builder
	cmd := process.Command(ctx, program, args...)
	cmd.Env = env
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	cmd.WaitDelay = tasks.Tick
	if err := cmd.Start(); err != nil {
		return "", err
	}
	err := Watch(ctx, func() int64 { return Transferred(cmd.Process.Pid) }, func(watched context.Context) error {
		defer context.AfterFunc(watched, cancel)()
		return cmd.Wait()
	})
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", filepath.Base(program), err, causeIn(stdout.String(), stderr.String()))
	}
	return strings.TrimSpace(stdout.String()), nil
}

// causeIn returns the last entry of rclone's log, which sums up all attempts, or else all output.
func causeIn(stdout, stderr string) string {
	entries := logTime.Split(stdout+"\n"+stderr, -1)
	cause := strings.Join(strings.Fields(entries[len(entries)-1]), " ")
	if len(cause) > maxQuotedBytes {
		cause = cause[:maxQuotedBytes/2] + " … " + cause[len(cause)-maxQuotedBytes/2:]
	}
	return strings.ToValidUTF8(cause, "")
}

// Watch runs work, and ends it with ErrStalled once the result of progress has not changed for five minutes. It calls
// progress once a second, on the calling goroutine.
func Watch(ctx context.Context, progress func() int64, work func(context.Context) error) error {
	var last int64
	advancedAt := time.Now()
	stalled := false
	err := tasks.RunWatched(ctx, time.Second, func() error {
		if now := progress(); now != last {
			last, advancedAt = now, time.Now()
		}
		stalled = time.Since(advancedAt) >= stallTimeout
		if stalled {
			return ErrStalled
		}
		return nil
	}, work)
	if stalled {
		return ErrStalled
	}
	return err
}

// Transferred returns a number that grows while a process reads or writes data, but not while it only wakes up.
func Transferred(pid int) int64 { return process.ReadIO(pid) / progressBytes }
