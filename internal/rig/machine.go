package rig

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"

	"github.com/cairndb/cairn/internal/platform"
)

// Role is a set of the kinds of processes on a machine.
type Role int

// The roles.
const (
	Node   Role = 1 << iota
	Agent       // a program whose name starts with "cairn-"
	Server      // any other process: the servers, their children, and the tools that an agent runs
	All    = Node | Agent | Server
)

// Machine has a directory, an address, and a Cairn node whose store is in the subdirectory "cairn". A process belongs
// to the machine if it works below the directory, or has a path below it in its command line. So the rig also finds the
// processes that have outlived their parents. Change the fields before the node starts.
type Machine struct {
	Name, IP, Dir string
	Program       string   // the path of cairn
	Flags         []string // additional flags of cairn start
	Network       string   // the path of its network namespace, if it has one
	Wrapper       []string // a command that runs the node, such as unshare with its flags
	// OwnSessions starts each process in a new session, as a service manager does. Linux may divide the CPU among
	// sessions, and an agent gives one to each server. Otherwise one busy server weighs as much as all nodes together.
	OwnSessions bool

	cluster      *Cluster
	replacesLost bool
	isFounder    bool
	node         atomic.Pointer[Process]
	filesAtKill  map[string]fs.FileInfo // by path; nil unless Kill has ended the latest node
}

// enterNetwork returns a command that runs its arguments in the machine's network namespace, or nil if it has none.
func (m *Machine) enterNetwork() []string {
	if m.Network == "" {
		return nil
	}
	return []string{"nsenter", "--net=" + m.Network}
}

// Path returns the path of a file below the machine's directory.
func (m *Machine) Path(name string) string { return filepath.Join(m.Dir, name) }

// Read returns the content of a file, or "" if it cannot be read.
func (m *Machine) Read(name string) string {
	data, _ := os.ReadFile(m.Path(name))
	return string(data)
}

// Write replaces the content of a file.
func (m *Machine) Write(name, content string) {
	m.cluster.Helper()
	m.cluster.Must(os.WriteFile(m.Path(name), []byte(content), 0o644))
}

// Address returns the address of the node.
func (m *Machine) Address() string { return m.IP + ":7400" }

// Host returns the value of --host for the node.
func (m *Machine) Host() string {
	if m.cluster.Secure {
		return m.Path("cairn")
	}
	return m.Address()
}

// IsUp reports whether the node is running. It may be suspended.
func (m *Machine) IsUp() bool { return m.node.Load().Running() }

// StartNode starts the node with further flags, which usually make it start an agent. It logs to the file cairn.log.
func (m *Machine) StartNode(flags ...string) {
	c := m.cluster
	c.Helper()
	if m.hasLostFiles() {
		m.MayLoseCopy()
	}
	m.filesAtKill = nil
	var join []string
	for _, other := range c.Machines {
		if other.isFounder {
			join = append(join, other.Address())
		}
	}
	args := []string{
		m.Program, "start", "--name", m.Name, "--store", m.Path("cairn"), "--listen", m.Address(),
		"--join", strings.Join(join, ","), "--support-duration", supportDuration,
	}
	if m.replacesLost {
		args = append(args, "--replace-lost")
	} else if m.isFounder {
		args = append(args, "--bootstrap-expect", strconv.Itoa(len(join)))
	}
	args = slices.Concat(m.enterNetwork(), m.Wrapper, args, flags, m.Flags)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = append(os.Environ(), c.cfg.Env...)
	if c.Secure {
		cmd.Env = append(cmd.Env, "CAIRN_TOKEN="+c.joinToken(m))
	}
	node, err := m.start(cmd, "cairn.log")
	c.Must(err)
	m.node.Store(node)
}

// ReplaceLost makes the machine's next node join as a new one, in place of a node whose store is lost.
func (m *Machine) ReplaceLost() { m.replacesLost = true }

// Spawn starts another program, which runs until the end of the test at the latest. It logs to a file of the machine.
func (m *Machine) Spawn(cmd *exec.Cmd, logName string) *Process {
	m.cluster.Helper()
	p, err := m.start(cmd, logName)
	m.cluster.Must(err)
	m.cluster.Cleanup(func() { p.Stop(syscall.SIGKILL) })
	return p
}

// StopNode sends a signal to the node if it is up, and waits for its exit. The agent and the servers keep running.
func (m *Machine) StopNode(sig syscall.Signal) {
	m.MayFailOver()
	m.node.Load().Stop(sig)
	m.collectEvents() // the test may delete the store now
}

// Kill kills all processes of the machine, and waits for their exit.
func (m *Machine) Kill() {
	m.MayFailOver()
	m.killAll()
	m.collectEvents()
	if m.filesAtKill == nil {
		m.filesAtKill = m.listFiles()
	}
}

// PIDs returns the processes that have one of some roles: first the node, then the agent, and then the others.
func (m *Machine) PIDs(roles Role) []int { return m.find(roles, "" /* word */) }

// Signal sends a signal to the processes that have one of some roles, and returns their number.
func (m *Machine) Signal(roles Role, sig syscall.Signal) int {
	return m.SignalPIDs(sig, m.PIDs(roles)...)
}

// SignalMatching is like Signal for the agent and the servers, if their command line contains a word.
func (m *Machine) SignalMatching(word string, sig syscall.Signal) int {
	return m.SignalPIDs(sig, m.find(Agent|Server, word)...)
}

// Suspend stops the processes that have one of some roles. It fails the test if there is none.
func (m *Machine) Suspend(roles Role) (resume func()) {
	m.cluster.Helper()
	if m.Signal(roles, syscall.SIGSTOP) == 0 {
		m.cluster.Fatalf("%s has no process to suspend", m.Name)
	}
	return func() { m.Signal(roles, syscall.SIGCONT) }
}

// SignalPIDs sends a signal to processes of the machine, and returns how many of them exist. It waits until SIGSTOP has
// taken effect, and until a node has exited after SIGKILL.
func (m *Machine) SignalPIDs(sig syscall.Signal, pids ...int) (n int) {
	if sig != 0 && sig != syscall.SIGCONT && len(pids) > 0 {
		m.MayFailOver()
	}
	for _, pid := range pids {
		if pid <= 0 { // kill would signal a whole group of processes
			m.cluster.Errorf("%s: cannot send %q to the process %d", m.Name, sig, pid)
		} else if node := m.node.Load(); sig == syscall.SIGKILL && node.Running() && node.PID() == pid {
			m.StopNode(sig)
			n++
		} else if syscall.Kill(pid, sig) == nil {
			n++
		}
	}
	if sig == syscall.SIGSTOP {
		m.awaitSuspended(pids)
	}
	return n
}

func (m *Machine) start(cmd *exec.Cmd, logName string) (*Process, error) {
	attributes := platform.DependentChild()
	if m.OwnSessions {
		attributes.Setpgid, attributes.Setsid = false, true // a new session is also a new group
	}
	return start(cmd, m.Path(logName), attributes)
}

// killAll kills each parent before its children, so that no process reacts to the death of another.
func (m *Machine) killAll() {
	m.node.Load().Stop(syscall.SIGKILL)
	m.poll(func() error {
		pids := m.PIDs(All)
		for _, pid := range pids {
			_ = syscall.Kill(pid, syscall.SIGKILL) // fails only if the process has exited
		}
		if len(pids) > 0 {
			return fmt.Errorf("the processes %v still run after SIGKILL", pids)
		}
		return nil
	})
}

func (m *Machine) find(roles Role, word string) []int {
	var nodePID int
	if node := m.node.Load(); node.Running() {
		nodePID = node.PID()
	}
	byRole := map[Role][]int{}
	entries, _ := os.ReadDir("/proc") // readable on any Linux
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		cwd, _ := os.Readlink("/proc/" + e.Name() + "/cwd") // both are empty if the process has exited
		line, _ := os.ReadFile("/proc/" + e.Name() + "/cmdline")
		role := roleOf(m.Dir, cwd, string(line))
		if pid == nodePID {
			role = Node
		}
		if role&roles != 0 && strings.Contains(string(line), word) {
			byRole[role] = append(byRole[role], pid)
		}
	}
	return slices.Concat(byRole[Node], byRole[Agent], byRole[Server])
}

// roleOf returns the role of a process other than the node on the machine with a directory, or 0 if it has none there.
func roleOf(dir, cwd, commandLine string) Role {
	program, _, _ := strings.Cut(commandLine, "\x00")
	program = filepath.Base(program)
	switch {
	case !strings.HasPrefix(cwd, dir+"/") && !strings.Contains(commandLine, dir+"/"):
		return 0
	case program == "cairn": // a command of the test
		return 0
	case strings.HasPrefix(program, "cairn-"):
		return Agent
	}
	return Server
}

// awaitSuspended is needed because the kernel gives SIGSTOP to one thread, and the other threads keep working until
// that one gets a CPU. A process with a single thread runs no more code after the signal.
func (m *Machine) awaitSuspended(pids []int) {
	m.poll(func() error {
		for _, pid := range pids {
			if len(threadsOf(pid)) > 1 && !isSuspended(pid) {
				return fmt.Errorf("the process %d still runs after SIGSTOP", pid)
			}
		}
		return nil
	})
}

func (m *Machine) poll(condition func() error) {
	if err := Poll(context.Background(), Patience, signalPoll, condition); err != nil {
		m.cluster.Errorf("%s: %v", m.Name, err)
	}
}

func isSuspended(pid int) bool {
	return slices.ContainsFunc(threadsOf(pid), func(file string) bool {
		status, _ := os.ReadFile(file) // empty if the thread has exited
		return strings.Contains(string(status), "State:\tT")
	})
}

// threadsOf returns the status files of a process's threads.
func threadsOf(pid int) []string {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
	return files
}

func (m *Machine) logs() (paths []string) {
	for _, pattern := range append([]string{"*.log"}, m.cluster.cfg.Logs...) {
		matches, _ := filepath.Glob(m.Path(pattern)) // the patterns are valid
		paths = append(paths, matches...)
	}
	return paths
}

func (m *Machine) listFiles() map[string]fs.FileInfo {
	files := map[string]fs.FileInfo{}
	_ = filepath.Walk(m.Dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			files[path] = info
		}
		return nil
	})
	return files
}

// hasLostFiles reports whether a file was removed or replaced since Kill. Only the test can have done that.
func (m *Machine) hasLostFiles() bool {
	for path, before := range m.filesAtKill {
		if now, err := os.Lstat(path); err != nil || !os.SameFile(before, now) {
			return true
		}
	}
	return false
}

// DeleteLeaseFile deletes the lease file of the agent with the given directory from shared memory, and waits until the
// agent has created it again. It skips the test if the file is elsewhere.
func (m *Machine) DeleteLeaseFile(directory string) {
	m.cluster.Helper()
	target, err := os.Readlink(m.Path(directory + "/agent.sock.lease"))
	if err != nil {
		m.cluster.Skipf("SKIPPED: the lease file is not in shared memory: %v", err)
	}
	m.cluster.Must(os.RemoveAll(filepath.Dir(target)))
	m.cluster.Await("a new lease file", func() error {
		_, err := os.Stat(target)
		return err
	})
}
