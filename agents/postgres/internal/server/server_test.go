package server

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestExitErrorNamesTheCause(t *testing.T) {
	const aborted = "LOG:  server process (PID 7) was terminated by signal 6: Aborted\n"
	s := Server{LogFile: filepath.Join(t.TempDir(), "log")}
	for log, want := range map[string]string{
		"PANIC:  No space left on device\n" + aborted:                 "No space left",
		"FATAL:  role \"x\" does not exist\n" + aborted:               "signal 6",
		"PANIC:  earlier\nLOG:  database system is ready\n" + aborted: "signal 6",
	} {
		if err := os.WriteFile(s.LogFile, []byte(log), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := s.ExitError(StartFailure); !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", log, err, want)
		}
	}
}

// countProcesses runs a script in a new mount namespace, with dir as $1. The script then becomes a process named
// postgres, and s counts its processes.
func countProcesses(t *testing.T, s Server, script, dir string) int {
	script = "cp /bin/sh $0; " + script + `exec $0 -c 'echo ready; read line'`
	cmd := exec.Command("unshare", "--mount", "sh", "-ec", script, filepath.Join(t.TempDir(), "postgres"), dir)
	stdin, _ := cmd.StdinPipe()
	stdout, _ := cmd.StdoutPipe()
	if err := cmd.Start(); err != nil {
		t.Skip("SKIPPED: needs unshare:", err)
	}
	defer func() { _, _ = stdin.Close(), cmd.Wait() }()
	if _, err := fmt.Fscanln(stdout, new(string)); err != nil {
		t.Skip("SKIPPED: needs the right to mount")
	}
	return len(s.processes())
}

func TestServerInContainerWithSamePathIsNotOwned(t *testing.T) {
	s := Server{Data: t.TempDir()}
	for mount, want := range map[string]int{"true": 1, "mount -t tmpfs tmpfs $1": 0} {
		if got := countProcesses(t, s, mount+"; cd $1; ", s.Data); got != want {
			t.Errorf("after %q: the server has %d processes, want %d", mount, got, want)
		}
	}
}

func TestServerWithoutDataDirectoryOwnsOnlyItsOwnProcesses(t *testing.T) {
	const container = "mount -t tmpfs tmpfs $1; "
	for _, c := range []struct {
		before, after string // the process creates the data directory between them
		ours          bool   // the agent has a data directory
		want          int
	}{
		{before: "", after: "rmdir $1/data; ", want: 1},
		{before: container, want: 0},
		{before: container, after: "rmdir $1/data; ", want: 0},
		{before: container, after: "rmdir $1/data; ", ours: true, want: 0},
	} {
		parent := t.TempDir()
		s := Server{Data: filepath.Join(parent, "data")}
		if c.ours {
			if err := os.Mkdir(s.Data, 0o700); err != nil {
				t.Fatal(err)
			}
		}
		if got := countProcesses(t, s, c.before+"mkdir $1/data; cd $1/data; "+c.after, parent); got != c.want {
			t.Errorf("%+v: the server has %d processes", c, got)
		}
	}
}
