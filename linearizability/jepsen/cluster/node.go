package cluster

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/linearizability/virtual"
)

// Node has a store, an address, and a process that can be killed, paused and restarted.
type Node struct {
	Name       string // for example node1
	Index      int    // index in Cluster.Nodes
	IP         string
	ClientAddr string // HOST:PORT for clients and other nodes
	Dir        string // directory of the store
	Log        string // log file of all its processes

	binary        string
	Args          []string
	env           []string // added to the environment
	token         string   // join token for a secure cluster
	Store         string   // directory of Cairn's store, which may be below Dir
	commandPrefix []string // command that runs the binary in the node's namespace; empty on the loopback interface

	PprofAddr  string // address of the profiles; empty except in an endurance run
	Endpoint   string // address of the node's database; empty without a database
	probeStart int64  // offset in the database's log; earlier lines are about a dropped group
	Agent      *Node  // the database's process; nil unless shardkv runs as a separate process

	DataVolume *virtual.Volume // nil unless the layout gives the database a volume

	DiskFails atomic.Bool // the disk is full or fails, so a newly started process may exit too

	mu            sync.Mutex
	databaseConn  *grpc.ClientConn // see ReadCopy
	cmd           *exec.Cmd
	done          chan struct{} // closed when the process has ended
	exitRequested bool          // the harness has ended the process
	exitExpected  bool          // a fault may end the process
	leaving       bool          // the node may be removed from the cluster, so it may exit even after a restart
	paused        bool
	retired       bool    // the store is lost or has left the cluster, so no process may be started on it
	findings      []error // unexpected exits
}

// endTimeout limits the wait for the end of a process.
const endTimeout = 30 * time.Second

// Running reports whether the node has a process. It may be paused.
func (n *Node) Running() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.running()
}

func (n *Node) running() bool {
	if n.cmd == nil {
		return false
	}
	select {
	case <-n.done:
		return false
	default:
		return true
	}
}

// Start starts the node's processes, except those that are running.
func (n *Node) Start() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.Agent != nil && !n.retired {
		if err := n.Agent.Start(); err != nil {
			return err
		}
	}
	if n.running() || n.retired {
		return nil
	}
	log, err := os.OpenFile(n.Log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return fmt.Errorf("%s: %w", n.Name, err)
	}
	defer func() { _ = log.Close() }() // the process has its own file descriptor
	line := append(append([]string{}, n.commandPrefix...), append([]string{n.binary}, n.Args...)...)
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Env = slices.Concat(os.Environ(), n.env, []string{"CAIRN_TOKEN=" + n.token})
	cmd.Stdout, cmd.Stderr = log, log
	// Kill the node if this process ends.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("%s: %w", n.Name, err)
	}
	done := make(chan struct{})
	n.cmd, n.done, n.exitRequested, n.exitExpected, n.paused = cmd, done, false, n.DiskFails.Load(), false
	go n.wait(cmd, done)
	return nil
}

// wait waits for the end of a process, and records it if it is unexpected.
func (n *Node) wait(cmd *exec.Cmd, done chan struct{}) {
	err := cmd.Wait()
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.exitRequested && !n.exitExpected && !n.leaving {
		n.findings = append(n.findings, fmt.Errorf("%s ended unexpectedly (%v); end of its log:\n%s",
			n.Name, err, lastLines(n.Log, 10)))
	}
	close(done)
}

// ExpectExit permits the process to exit by itself, until the next start.
func (n *Node) ExpectExit() { n.expectExitIf(true) }

func (n *Node) expectExitIf(expected bool) {
	n.mu.Lock()
	n.exitExpected = n.exitExpected || expected
	n.mu.Unlock()
}

// RestartAfterExits permits the process to exit by itself, and looks at each interval whether it must be started again.
// stop ends both.
func (n *Node) RestartAfterExits(ctx context.Context, interval time.Duration) (stop func() error) {
	n.mu.Lock()
	mayExit := n.exitExpected // because of another fault
	n.exitExpected = true
	n.mu.Unlock()
	failedBefore := n.DiskFails.Swap(true)
	restart := func() error {
		n.mu.Lock()
		exited := n.cmd != nil && !n.running() && !n.exitRequested
		n.mu.Unlock()
		if exited {
			return n.Start()
		}
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() {
		var err error
		for err == nil && Sleep(ctx, interval) {
			err = restart()
		}
		ended <- err
	}()
	return func() error {
		cancel()
		err := errors.Join(<-ended, restart())
		n.DiskFails.Store(failedBefore)
		if !mayExit {
			n.RevokeExpectedExit()
		}
		return err
	}
}

// End sends a signal to the node, then to its agent, and waits until each has ended.
func (n *Node) End(s syscall.Signal) error {
	if n.Agent == nil {
		return n.EndProcess(s)
	}
	return errors.Join(n.EndProcess(s), n.Agent.SetPaused(false), n.Agent.End(s))
}

// EndProcess sends a signal only to the node's own process, if it runs, and waits until it has ended.
func (n *Node) EndProcess(s syscall.Signal) error {
	n.mu.Lock()
	if !n.running() {
		n.mu.Unlock()
		return nil
	}
	n.exitRequested = true
	cmd, done := n.cmd, n.done
	err := cmd.Process.Signal(s)
	n.mu.Unlock()
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("%s: %w", n.Name, err)
	}
	late := time.NewTimer(endTimeout)
	defer late.Stop()
	select {
	case <-done:
		return nil
	case <-late.C:
		if s == syscall.SIGTERM {
			err = n.EndProcess(syscall.SIGQUIT)
		}
		return errors.Join(err, fmt.Errorf("%s did not exit within %s after %s; its stacks are in %[1]s.log",
			n.Name, endTimeout, s))
	}
}

// SetPaused stops or continues the node and its database.
func (n *Node) SetPaused(stop bool) error {
	if n.Agent == nil {
		return n.SetProcessPaused(stop)
	}
	return errors.Join(n.SetProcessPaused(stop), n.Agent.SetPaused(stop))
}

// SetProcessPaused stops or continues the process. It does nothing if another nemesis has killed the process.
func (n *Node) SetProcessPaused(stop bool) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.running() || n.paused == stop {
		return nil
	}
	s := syscall.SIGCONT
	if stop {
		s = syscall.SIGSTOP
	}
	if err := n.cmd.Process.Signal(s); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("%s: %w", n.Name, err)
	}
	n.paused = stop
	return nil
}

// Problems returns unexpected exits of the node's processes, and log lines that indicate a bug.
func (n *Node) Problems() []error {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append(append([]error{}, n.findings...), bugsInLog(n.Name, n.Log)...)
}

// indicatesBug reports whether a log line proves a bug, regardless of faults. The first three patterns are messages of
// the Go runtime.
func indicatesBug(line string) bool {
	for _, word := range []string{
		"panic: ", "fatal error: ", "unexpected fault address", "DATA RACE",
		"invariant violated", "a replica of this node differs",
	} {
		if strings.Contains(line, word) {
			return true
		}
	}
	return false
}

// maxBugsPerLog limits the lines that are reported from one log. Later lines are usually consequences of the first.
const maxBugsPerLog = 5

// bugsInLog returns the log lines that indicate a bug.
func bugsInLog(name, path string) (found []error) {
	f, err := os.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil // the node was never started
	}
	if err != nil {
		return []error{err}
	}
	defer func() { _ = f.Close() }() // nothing was written, so Close cannot lose data
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() && len(found) < maxBugsPerLog {
		if indicatesBug(lines.Text()) {
			found = append(found, fmt.Errorf("log of %s: %s", name, lines.Text()))
		}
	}
	if err := lines.Err(); err != nil {
		found = append(found, fmt.Errorf("log of %s: %w", name, err))
	}
	return found
}

// lastLines returns the last lines of a file, or the error of reading it.
func lastLines(path string, n int) string {
	raw, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimRight(string(raw), "\n"), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}
