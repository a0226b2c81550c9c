package rig

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/events"
)

// fakeCairn stands in for the program cairn. Its node only waits, and it lists the directory "kept" of db1.
const fakeCairn = `#!/bin/sh
[ "$1" = start ] && exec sleep 600
echo "[{\"location\": \"$CLUSTER/db1/kept\"}]"
`

// wordFiles is a Database whose rows are the words in files. A server answers if its machine has the file "role".
type wordFiles struct{}

func (w wordFiles) Read(_ context.Context, m *Machine, rows []string) ([]string, bool, error) {
	if m.Read("role") == "" {
		return nil, false, errors.New("connection refused")
	}
	return w.Search(m.Path("data"), rows), m.Read("role") == "primary", nil
}

func (wordFiles) Search(file string, _ []string) []string {
	text, _ := os.ReadFile(file)
	return strings.Fields(string(text))
}

// startFake returns a former primary that has the rows a and b, and a new primary that has only a.
func startFake(t *testing.T) (c *Cluster, former, primary *Machine) {
	c = New(t, Config{Tools: t.TempDir(), Founders: 2, Database: wordFiles{}})
	c.Must(os.WriteFile(c.Tool("cairn"), []byte(strings.ReplaceAll(fakeCairn, "$CLUSTER", c.Dir)), 0o755))
	former, primary = c.Add(), c.Add()
	former.Write("data", "a b")
	former.Write("role", "standby")
	primary.Write("data", "a")
	primary.Write("role", "primary")
	former.StartNode()
	primary.StartNode()
	return c, former, primary
}

// record lets the real event log of a node write an event to the machine's store.
func (m *Machine) record(kind clusterpb.Kind, message string) {
	m.cluster.Must(os.MkdirAll(m.Path("cairn"), 0o755))
	log := events.Open(events.Config{
		Path:       m.Path("cairn/events"),
		Node:       1,
		UnixMicros: func() int64 { return time.Now().UnixMicro() + 1 },
		Logger:     slog.Default(),
	})
	log.Start()
	log.Record(&clusterpb.Event{Kind: kind, Message: message})
	log.Stop()
}

// wantViolation checks the laws, which must hold if the text is empty.
func (c *Cluster) wantViolation(situation, text string) {
	c.Helper()
	if err := c.Violations(0); (err == nil) != (text == "") || !strings.Contains(fmt.Sprint(err), text) {
		c.Errorf("%s: got %v, want %q", situation, err, text)
	}
}

func TestRowMustBeServedOrKept(t *testing.T) {
	const lost = `1 of 2 acknowledged rows are neither served nor kept: ["b"]`
	c, former, primary := startFake(t)
	c.Acknowledged("a")
	c.wantViolation("the primary has the row", "")
	c.Acknowledged("b")
	c.wantViolation("only a standby has the row", lost)

	former.Kill()
	c.wantViolation("only a dead machine has the row", lost)
	c.MayReportLoss()
	primary.record(clusterpb.Kind_KIND_POSSIBLE_LOSS, "an operator accepted the loss of copies")
	c.wantViolation("Cairn has reported the loss, and the machine is away", "")
	former.StartNode()
	c.wantViolation("the machine has returned, and lists nothing", lost)

	c.Must(errors.Join(os.Mkdir(former.Path("kept"), 0o755), os.Symlink("../data", former.Path("kept/volume"))))
	c.wantViolation("the row is kept", "")
	c.Must(os.RemoveAll(former.Path("kept")))
	primary.Write("role", "")
	c.wantViolation("no primary answers, and a disk has the row", "")
	former.Write("data", "a")
	c.wantViolation("no primary answers, and no disk has the row", lost)
	c.MayLose("b")
	c.wantViolation("the test has declared the loss", "")
}

func TestEventsAreJudgedAfterTheirStoreIsGone(t *testing.T) {
	c, m, _ := startFake(t)
	c.Established()
	c.wantViolation("no store has an event", "the events cannot be checked")
	m.record(clusterpb.Kind_KIND_LEADER_CHANGED, "first leader")

	m.Kill()
	m.Write("data", "edited")
	m.StartNode()
	m.record(clusterpb.Kind_KIND_COPY_LOST, "after a crash")
	m.Kill()
	c.Must(os.RemoveAll(m.Path("cairn")))
	m.StartNode()
	m.record(clusterpb.Kind_KIND_COPY_LOST, "after a deletion")
	err := fmt.Sprint(c.Violations(0))
	if !strings.Contains(err, "after a crash") || strings.Contains(err, "after a deletion") {
		t.Errorf("got %s, want only the copy that was lost after a crash", err)
	}
	c.lawsChecked.Do(func() {}) // the violation must not fail this test
}

// The test runs itself in another process, where it breaks the laws without asking for a check.
func TestLawsFailTestAtItsEnd(t *testing.T) {
	const variable = "RIG_BREAK_LAWS"
	if os.Getenv(variable) != "" {
		c, m, primary := startFake(t)
		c.Cleanup(func() { primary.Write("role", "") }) // a check after this cleanup would accept the disks
		c.Acknowledged("b")
		m.record(clusterpb.Kind_KIND_LEADER_CHANGED, "failover: n2 was silent")
		m.Write("agent.log", "panic: boom\n")
		c.rowTimeout = 0
		return
	}
	cmd := exec.Command(os.Args[0], "-test.run", "^"+t.Name()+"$")
	cmd.Dir, cmd.Env = filepath.Join(t.TempDir(), "a/b"), append(os.Environ(), variable+"=1")
	if err := os.MkdirAll(cmd.Dir, 0o755); err != nil { // the logs go two levels up
		t.Fatal(err)
	}
	out, err := Output(cmd)
	if err := Contains(out, "--- FAIL", "neither served nor kept", "n2 was silent", "panic: boom"); err != nil {
		t.Error(err)
	}
	if err == nil {
		t.Error("the test has passed")
	}
}

func TestProcessesAreFoundAndSignaledByRole(t *testing.T) {
	c, m, other := startFake(t)
	sleep, err := exec.LookPath("sleep")
	c.Must(errors.Join(err, os.Mkdir(m.Path("db"), 0o755)))
	spawn := func(name string) *Process {
		return m.Spawn(&exec.Cmd{Path: sleep, Args: []string{name, "600"}, Dir: m.Path("db")}, "spawned.log")
	}
	server, agent := spawn("db"), spawn("cairn-db")
	want := []int{m.node.Load().PID(), agent.PID(), server.PID()}
	c.Await("the command lines", func() error { return Contains(fmt.Sprint(m.PIDs(All)), fmt.Sprint(want)) })
	if got := m.PIDs(Agent); !slices.Equal(got, want[1:2]) {
		t.Errorf("the agent: got %v, want %v", got, want[1:2])
	}
	m.Signal(Server, syscall.SIGKILL)
	server.Wait()
	if !agent.Running() || !m.IsUp() {
		t.Error("a signal to the server has ended another process")
	}
	m.Kill()
	if got := m.PIDs(All); len(got) > 0 || !other.IsUp() {
		t.Errorf("got the processes %v, and the other node is up: %t; want none, and true", got, other.IsUp())
	}
}
