package postgres

import (
	"bytes"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// process is what the kernel knows about one of a server's processes. Unlike a query, reading it needs no session.
type process struct {
	pid   int
	title string
	state string // as ps shows it
	work  uint64 // page faults and CPU time; only its changes have a meaning
}

// These patterns match process titles, as ps shows them. The optional group after "postgres: " matches cluster_name.
var (
	startupTitle = regexp.MustCompile(`^postgres: (.*: )?startup( recovering .*| waiting.*)?$`)
	senderTitle  = regexp.MustCompile(`^postgres: (.*: )?walsender `)
	sessionTitle = regexp.MustCompile(`^postgres: .* (\S+\(\d+\)|\[local\])( |$)`)
	// agentWaitsTitle matches a session that is blocked on a lock, during or after its login, and that may belong to an
	// agent.
	agentWaitsTitle = regexp.MustCompile(`( \[local\]| ` + agentRole + ` .*\(\d+\)) .*waiting$`)
)

// readProcess reads a process from /proc. The state is empty if the process has exited.
func readProcess(pid int) process {
	title, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	p := process{pid: pid, title: strings.TrimRight(string(title), "\x00 ")}
	const minorFaults, majorFaults, userTime, systemTime = 7, 9, 11, 12 // counted from the state; see proc_pid_stat(5)
	if fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:])); len(fields) > systemTime {
		p.state = fields[0]
		for _, i := range []int{minorFaults, majorFaults, userTime, systemTime} {
			n, _ := strconv.ParseUint(fields[i], 10, 64) // the kernel writes numbers
			p.work += n
		}
	}
	return p
}

// readProcesses returns the processes of the server.
func (s server) readProcesses() (all []process) {
	for _, pid := range s.processes() {
		all = append(all, readProcess(pid))
	}
	return all
}

// startupProcess returns the process that replays WAL, or the zero process.
func (s server) startupProcess() process { return s.findProcess(startupTitle) }

func (s server) findProcess(title *regexp.Regexp) process {
	for _, p := range s.readProcesses() {
		if title.MatchString(p.title) {
			return p
		}
	}
	return process{}
}

// agentWaitsForLock reports whether a session is blocked on a lock. It considers only sessions that may belong to an
// agent.
func (s server) agentWaitsForLock() bool {
	return slices.ContainsFunc(s.readProcesses(), func(p process) bool { return agentWaitsTitle.MatchString(p.title) })
}

// checkProcesses returns a warning about a suspended background process, or "". Queries would not reveal it: with a
// suspended checkpointer or logger, the server keeps answering until the WAL has filled the disk, or the log has filled
// its pipe.
func (s server) checkProcesses() string {
	if readProcess(s.readPIDFile().pid).isSuspended() { // the watchdog has frozen the whole server, or it hangs
		return ""
	}
	for _, p := range s.readProcesses() {
		if p.state == "T" && !p.isSession() { // ignore the state "t": a tracer stops a process only briefly
			return fmt.Sprintf("the process %q is stopped: kill -CONT %d", p.title, p.pid)
		}
	}
	return ""
}

// endClientSessions terminates all sessions except those of agents on other nodes and of replication.
func (s server) endClientSessions() {
	for _, p := range s.readProcesses() {
		if p.isSession() && !strings.Contains(p.title, ": "+agentRole+" ") {
			p.terminate()
		}
	}
}

func (p process) isSession() bool {
	return sessionTitle.MatchString(p.title) && !senderTitle.MatchString(p.title)
}

// isSuspended reports whether a signal or a debugger has suspended the process.
func (p process) isSuspended() bool { return p.state == "T" || p.state == "t" }

// isActive reports whether the process runs, or waits for a CPU or for the disk.
func (p process) isActive() bool { return p.state == "R" || p.state == "D" }

// terminate asks the process to exit, even if it is suspended.
func (p process) terminate() {
	_ = syscall.Kill(p.pid, syscall.SIGTERM) // it may have exited
	_ = syscall.Kill(p.pid, syscall.SIGCONT)
}
