//go:build servers

package postgres_test

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// TestDemoRunsWhatItPrints runs each command that cairn demo postgres suggests, and writes after each of them.
func TestDemoRunsWhatItPrints(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 0)
	c.Must(os.Chmod(c.Dir, os.ModeSticky|0o777))
	env := append(os.Environ(), "TMPDIR="+c.Dir, "PATH="+tools+":"+*binDir+":"+os.Getenv("PATH"))
	demo := exec.Command(filepath.Join(tools, "cairn"), "demo", "postgres")
	demo.Env, demo.Stderr = env, t.Output()
	out, err := demo.StdoutPipe()
	c.Must(err)
	c.Must(demo.Start())
	defer func() {
		c.Must(demo.Process.Signal(syscall.SIGINT))
		c.Must(demo.Wait())
		if left, err := rig.Output(exec.Command("pgrep", "-af", c.Dir+"/cairn-demo")); err == nil {
			t.Errorf("processes have outlived the demo:\n%s", left)
		}
	}()
	var commands []string
	for lines := bufio.NewScanner(out); lines.Scan(); {
		t.Log(lines.Text())
		if command, ok := strings.CutPrefix(lines.Text(), "  "); ok && !strings.HasSuffix(command, " console") {
			commands = append(commands, command)
		}
		if strings.Contains(lines.Text(), " apply -f ") {
			break
		}
	}
	if len(commands) < 3 {
		t.Fatal("the demo has ended before its instructions")
	}
	psql, export := commands[0], commands[1]
	shell := func(command string) (string, error) {
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		defer cancel()
		cmd := exec.CommandContext(ctx, "sh", "-ec", export+"; "+command)
		cmd.Env = env
		return rig.Output(cmd)
	}
	for _, command := range commands[2:] {
		text, err := shell(command)
		t.Logf("%s\n%s", command, text)
		c.Must(err)
		c.Await("a commit", func() error {
			_, err := shell(psql + " -c 'create table if not exists t (); insert into t default values'")
			return err
		})
	}
}

// The agents are slow: each listens only after the demo has tried to stop it.
func TestDemoStopsAgentsThatAreStarting(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 0)
	c.Must(os.Chmod(c.Dir, os.ModeSticky|0o777))
	cairn := filepath.Join(c.Dir, "cairn") // it looks for the agent in its own directory
	c.Must(exec.Command("cp", filepath.Join(tools, "cairn"), cairn).Run())
	c.Must(os.WriteFile(cairn+"-postgres", []byte(`#!/bin/sh
		agent=`+tools+`/cairn-postgres mark=`+c.Dir+`/$(basename "$2")
		case $1 in
		run) touch $mark.started; until [ -e $mark.asked ]; do sleep 0.05; done;;
		stop) trap "touch $mark.asked" EXIT; $agent "$@"; exit;;
		esac
		exec $agent "$@"`), 0o755))
	demo := exec.Command(cairn, "demo", "postgres")
	demo.Env = append(os.Environ(), "TMPDIR="+c.Dir, "PATH="+*binDir+":"+os.Getenv("PATH"))
	demo.Stdout, demo.Stderr = t.Output(), t.Output()
	c.Must(demo.Start())
	c.Await("the start of an agent", func() error {
		_, err := os.Stat(filepath.Join(c.Dir, "demo1.yaml.started"))
		return err
	})
	c.Must(demo.Process.Signal(syscall.SIGINT))
	c.Must(demo.Wait())
	if left, err := rig.Output(exec.Command("pgrep", "-af", c.Dir+"/cairn-demo")); err == nil {
		t.Errorf("processes have outlived the demo:\n%s", left)
	}
}
