//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

func (m *machine) stopCairn(sig syscall.Signal) {
	if m.cairn != nil {
		m.cluster.must(m.cairn.Process.Signal(sig))
		_ = m.cairn.Wait()
		m.cairn = nil
	}
}

// kill kills all processes of the machine.
func (m *machine) kill() {
	m.stopCairn(syscall.SIGKILL)
	m.signal("cairn-postgres\x00run", syscall.SIGKILL) // otherwise the agent could react to the death of its children
	for m.signal("", syscall.SIGKILL) > 0 {
		<-time.After(10 * time.Millisecond)
	}
}

// signal signals the agent and the processes of the servers, if their command line contains a word. It returns their
// number.
func (m *machine) signal(word string, sig syscall.Signal) (n int) {
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, _ := strconv.Atoi(e.Name())
		cwd, _ := os.Readlink("/proc/" + e.Name() + "/cwd")
		line, _ := os.ReadFile("/proc/" + e.Name() + "/cmdline")
		ours := strings.HasPrefix(cwd, m.dir+"/") ||
			strings.Contains(string(line), m.dir+"/") && !strings.Contains(string(line), "--store")
		if pid > 0 && ours && strings.Contains(string(line), word) && syscall.Kill(pid, sig) == nil {
			n++
			if sig == syscall.SIGSTOP {
				m.awaitSuspended(pid)
			}
		}
	}
	return n
}

func (m *machine) suspendNode() (resume func()) {
	m.cluster.must(m.cairn.Process.Signal(syscall.SIGSTOP))
	m.awaitSuspended(m.cairn.Process.Pid)
	return func() { m.cluster.must(m.cairn.Process.Signal(syscall.SIGCONT)) }
}

// awaitSuspended waits until SIGSTOP has taken effect. The kernel gives the signal to one thread, and the other threads
// keep working until that one gets a CPU.
func (m *machine) awaitSuspended(pid int) {
	isSuspended := func(file string) bool {
		status, _ := os.ReadFile(file)
		return strings.Contains(string(status), "State:\tT")
	}
	for start := time.Now(); time.Since(start) < patience; <-time.After(time.Millisecond) {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
		if len(threads) <= 1 || slices.ContainsFunc(threads, isSuspended) {
			return
		}
	}
	m.cluster.Fatalf("process %d of %s still runs after SIGSTOP", pid, m.name)
}

func (m *machine) postmaster() int {
	pid, _ := strconv.Atoi(strings.SplitN(m.read("pg/0/data/postmaster.pid"), "\n", 2)[0])
	return pid
}

func (m *machine) killPostmaster() {
	if m.postmaster() == 0 {
		m.cluster.Fatalf("%s has no postmaster", m.name)
	}
	m.cluster.must(syscall.Kill(m.postmaster(), syscall.SIGKILL))
}
