package rig

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// This file lets a test follow the advice that Cairn prints. See docs/contributing/testing.md#advice.

// Warning is a text that Cairn has printed about a machine.
type Warning struct {
	Machine *Machine
	Text    string

	cause string // the part of Text by which it was found
}

// problem is an entry of cairn status.
type problem struct{ Cause, Next string }

// topicInSource matches the name of a health.Topic, or the Kind of a shard.Condition. It misses the kinds that the kit
// reports with a Progress, which describe work and need no advice.
var topicInSource = regexp.MustCompile(
	`health\.Topic = "(.*?)"|(?:Condition\{|[\t{]\{|\t)Kind: +"(.*?)"|\.With\("([^"]*)", (?:shard\.|effect|Down)`)

// WantTopics fails unless the Go files that match some patterns name exactly the given topics of warnings.
func WantTopics(t *testing.T, topics []string, patterns ...string) {
	var found []string
	for _, pattern := range patterns {
		files, _ := filepath.Glob(pattern) // with a bad pattern, topics are missing
		for _, file := range slices.DeleteFunc(files, func(f string) bool { return strings.HasSuffix(f, "_test.go") }) {
			source, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for _, match := range topicInSource.FindAllStringSubmatch(string(source), -1) {
				found = append(found, strings.Join(match[1:], ""))
			}
		}
	}
	for _, topic := range without(found, topics) {
		t.Errorf("the topic %s needs a case that follows its advice", topic)
	}
	for _, topic := range without(topics, found) {
		t.Errorf("no warning has the topic %s", topic)
	}
}

// AwaitWarning waits until cairn status reports a problem of the machine whose cause contains a text.
func (m *Machine) AwaitWarning(cause string) Warning {
	m.cluster.Helper()
	w := Warning{Machine: m, cause: cause}
	m.cluster.Await("the problem "+cause, func() error {
		problems, err := m.cluster.problems()
		for _, p := range problems {
			if Contains(p.Cause, " on "+m.Name, cause) == nil {
				w.Text = p.Cause + "\n" + p.Next
				return nil
			}
		}
		return errors.Join(err, fmt.Errorf("got the problems %q", problems))
	})
	m.cluster.Log(w.Text)
	return w
}

// AwaitObstacle waits until a dry run of a hand-over to the machine fails with a cause. Only a hand-over runs all tests
// of a copy.
func (m *Machine) AwaitObstacle(cause string) Warning {
	c := m.cluster
	c.Helper()
	w := Warning{Machine: m}
	c.Await("the obstacle "+cause, func() error {
		_, err := c.Try("shard", "transfer", c.cfg.Shard, "--dry-run", "--to", m.Name)
		w.Text = fmt.Sprint(err)
		return Contains(w.Text, cause)
	})
	c.Log(w.Text)
	return w
}

// AwaitNoProblems waits until cairn status finds no problem.
func (c *Cluster) AwaitNoProblems() {
	c.Helper()
	c.Await("the end of all problems", func() error {
		problems, err := c.problems()
		if len(problems) > 0 {
			return fmt.Errorf("got %q", problems)
		}
		return err
	})
}

// Shell runs a script as root would on the machine, where the commands know their node and their agent's file.
func (m *Machine) Shell(script string) (string, error) {
	cfg := m.cluster.cfg
	ctx, cancel := context.WithTimeout(m.cluster.Context(), commandTimeout)
	defer cancel()
	defaultFile := fmt.Sprintf(`cairn-%s() {
		case $1 in cli | psql | reload | status | stop) set -- $1 %s "${@:2}"; esac
		command cairn-%[1]s "$@"
	}`, cfg.Agent, m.Path(cfg.Agent+".yaml"))
	args := append(m.enterNetwork(), "bash", "-ec", defaultFile+"\n"+script)
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(os.Environ(), "PATH="+cfg.Tools+":"+os.Getenv("PATH"), "CAIRN_HOST="+m.Host())
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // without a terminal, psql reads passwords from its input
	cmd.WaitDelay = time.Second                          // a child of the shell may hang
	return Output(cmd)
}

// Run runs the command that Find returns, and returns its output.
func (w Warning) Run(pattern string, values ...string) string {
	w.Machine.cluster.Helper()
	out, err := w.Machine.Shell(w.Find(pattern, values...))
	w.Machine.cluster.Must(err)
	return out
}

// AwaitEnd waits until cairn status no longer has the warning, although it may have others.
func (w Warning) AwaitEnd() {
	c := w.Machine.cluster
	c.Helper()
	c.Await("the end of the problem "+w.cause, func() error {
		out, err := c.Try("status", "-o", "json")
		if strings.Contains(out, w.cause) {
			return errors.New(out)
		}
		return err
	})
}

// Do takes an action that is no command, after checking that the warning names it.
func (w Warning) Do(named string, action func()) {
	w.Machine.cluster.Helper()
	w.Machine.cluster.Must(Contains(w.Text, named))
	action()
}

// ReadLog waits until the log that the warning names has a text.
func (w Warning) ReadLog(text string) {
	w.Machine.cluster.Helper()
	path := w.Find(`/\S+\.log`)
	w.Machine.cluster.Await("the cause in "+path, func() error {
		log, err := os.ReadFile(path)
		return errors.Join(err, Contains(string(log), text))
	})
}

// Find returns the part of the warning that matches a pattern. It ends the test if there is none. values has
// pairs of a placeholder and its value.
func (w Warning) Find(pattern string, values ...string) string {
	w.Machine.cluster.Helper()
	found := regexp.MustCompile(pattern).FindString(w.Text)
	if found == "" {
		w.Machine.cluster.Fatalf("got the warning %q, want %#q in it", w.Text, pattern)
	}
	return strings.NewReplacer(values...).Replace(found)
}

func (c *Cluster) problems() ([]problem, error) {
	var status struct{ Problems []problem }
	out, err := c.Try("status", "-o", "json")
	err = errors.Join(err, json.Unmarshal([]byte(out), &status))
	return status.Problems, err
}
