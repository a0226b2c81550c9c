package server

import (
	"errors"
	"fmt"
	"io"
	"os/exec"
	"testing"
	"testing/synctest"
	"time"
)

// startTitledShell runs a shell that looks like a process of the server. A real server would need many
// gigabytes to be slow. The result is the input of the shell.
func startTitledShell(t *testing.T, s Server, title string) io.Writer {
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

func TestShutdownMayLastWhileItsCheckpointAdvances(t *testing.T) {
	s := Server{Data: t.TempDir()}
	input := startTitledShell(t, s, "postgres: main: checkpointer performing shutdown restartpoint")
	synctest.Test(t, func(t *testing.T) {
		const busyPeriods = 5
		go func() {
			<-time.After(StopTimeout / 2)
			for range busyPeriods {
				before := s.FinalCheckpointer()
				fmt.Fprintln(input, "(:)") // a fork causes page faults
				for ReadProcess(before.PID).Work == before.Work {
				}
				<-time.After(StopTimeout)
			}
		}()
		start := time.Now()
		err := s.Stop(t.Context())
		if got := time.Since(start); err != nil || got <= busyPeriods*StopTimeout {
			t.Errorf("gave up after %s (%v), want more than %s", got, err, busyPeriods*StopTimeout)
		}
	})
}
