package local

import (
	"errors"
	"fmt"
	"io"
	"os/exec"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// startTitledShell runs a shell that looks like a process of the server. A real server would need many
// gigabytes to be slow. The result is the input of the shell.
func startTitledShell(t *testing.T, s server.Server, title string) io.Writer {
	t.Helper()
	program := t.TempDir() + "/postgres"
	cmd := &exec.Cmd{Path: program, Args: []string{title}, Dir: s.Data}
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

func TestStandbyIsHealthyOnlyWhileItsReplayAdvances(t *testing.T) {
	in := &Instance{}
	for i, step := range []struct {
		segment int
		healthy bool
	}{{9, true}, {10, true}, {10, false}, {9, false}, {11, true}} {
		in.server.Data = t.TempDir()
		in.Observe(func(o *Observation) { o.HealthyAt = time.Time{} })
		startTitledShell(t, in.server, fmt.Sprintf("postgres: startup recovering 00000001%016X", step.segment))
		in.ObserveLocalReplay()
		if got := !in.Observed().HealthyAt.IsZero(); got != step.healthy {
			t.Errorf("step %d: got healthy=%t, want %t", i, got, step.healthy)
		}
	}
}
