package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"testing"
	"testing/synctest"
	"time"
)

// startTitledShell runs a shell that looks like a process of the server. A real server would need many gigabytes to be
// slow. The result is the input of the shell.
func startTitledShell(t *testing.T, s server, title string) io.Writer {
	t.Helper()
	program := t.TempDir() + "/postgres"
	cmd := &exec.Cmd{Path: program, Args: []string{title}, Dir: s.data}
	input, inErr := cmd.StdinPipe()
	output, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, exec.Command("cp", "/bin/sh", program).Run(), cmd.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
	fmt.Fprintln(input, "trap '' INT; echo $$ >postmaster.pid; echo")
	if _, err := output.Read(make([]byte, 1)); err != nil {
		t.Fatal(err)
	}
	return input
}

func TestShutdownMayLastWhileItsCheckpointAdvances(t *testing.T) {
	s := server{data: t.TempDir()}
	input := startTitledShell(t, s, "postgres: main: checkpointer performing shutdown restartpoint")
	synctest.Test(t, func(t *testing.T) {
		const busyPeriods = 5
		go func() {
			<-time.After(stopTimeout / 2)
			for range busyPeriods {
				before := s.finalCheckpointer()
				fmt.Fprintln(input, "(:)") // a fork causes page faults
				for readProcess(before.pid).work == before.work {
				}
				<-time.After(stopTimeout)
			}
		}()
		start := time.Now()
		err := s.stop(t.Context())
		if got := time.Since(start); err != nil || got <= busyPeriods*stopTimeout {
			t.Errorf("gave up after %s (%v), want more than %s", got, err, busyPeriods*stopTimeout)
		}
	})
}

func TestStandbyIsHealthyOnlyWhileItsReplayAdvances(t *testing.T) {
	in := &instance{}
	for i, step := range []struct {
		segment int
		healthy bool
	}{{9, true}, {10, true}, {10, false}, {9, false}, {11, true}} {
		in.server.data = t.TempDir()
		in.observed.update(func(o *observation) { o.healthyAt = time.Time{} })
		startTitledShell(t, in.server, fmt.Sprintf("postgres: startup recovering 00000001%016X", step.segment))
		in.observeLocalReplay()
		if got := !in.observed.load().healthyAt.IsZero(); got != step.healthy {
			t.Errorf("step %d: got healthy=%t, want %t", i, got, step.healthy)
		}
	}
}

func TestLargeCopyReportsLongCopyTime(t *testing.T) {
	in := testInstance(t, state{Phase: whole})
	sparse := in.server.path("table")
	if err := errors.Join(os.WriteFile(sparse, nil, 0o600), os.Truncate(sparse, 100<<30)); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		go newWatcher(in, nil).measure(t.Context())
		synctest.Wait()
	})
	if got := in.observed.load().CopyTime; got < time.Hour {
		t.Errorf("got %s for 100 GiB, want more than an hour", got)
	}
}

func TestCopyIsMeasuredWhenItsCloneEnds(t *testing.T) {
	in := testInstance(t, state{Phase: partial})
	synctest.Test(t, func(t *testing.T) {
		go newWatcher(in, nil).measure(t.Context())
		time.Sleep(time.Minute)
		if err := os.WriteFile(in.server.path("table"), make([]byte, 100), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := in.state.update(func(s *state) { s.Phase = recovering }); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * tick)
	})
	if got := in.observed.load().Bytes; got != 100 {
		t.Errorf("got %d bytes, want 100", got)
	}
}

func TestHandOverRepeatsSlowCheckpoints(t *testing.T) {
	for name, seconds := range map[string][]time.Duration{
		"quick": {1}, "converging": {20, 4, 1}, "always slow": {3, 3, 3, 3}, "no time for another": {40},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			calls := 0
			err := repeatUntilQuick(ctx, func() error {
				calls++
				return wait(ctx, seconds[min(calls, len(seconds))-1]*time.Second)
			})
			if err != nil || calls != len(seconds) {
				t.Errorf("%s: got %d checkpoints and error %v, want %d", name, calls, err, len(seconds))
			}
		})
	}
}
