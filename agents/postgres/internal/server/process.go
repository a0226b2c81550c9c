package server

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Process is what the kernel knows about one of a server's processes. Unlike a query, reading it needs no session.
type Process process.State

// These patterns match process titles, as ps shows them. The optional group after "postgres: " matches cluster_name.
var (
	startupTitle = regexp.MustCompile(`^postgres: (.*: )?startup( recovering .*| waiting.*)?$`)
	SenderTitle  = regexp.MustCompile(`^postgres: (.*: )?walsender `)
	sessionTitle = regexp.MustCompile(`^postgres: .* (\S+\(\d+\)|\[local\])( |$)`)

	checkpointerTitle = regexp.MustCompile(`^postgres: (.*: )?checkpointer\b`)
	// agentWaitsTitle matches a session that is blocked on a lock, during or after its login, and that may belong to an
	// agent.
	agentWaitsTitle = regexp.MustCompile(`( \[local\]| ` + AgentRole + ` .*\(\d+\)) .*waiting$`)
)

// AgentRole is the database role with which agents and standbys log in to other nodes.
const AgentRole = "cairn"

// ReadProcess reads a process from /proc. The state is empty if the process has exited.
func ReadProcess(pid int) Process { return Process(process.ReadState(pid)) }

// Postmaster shows whether a server's first process has had anything to do.
type Postmaster struct {
	PID int
	// Sleeps is true if the server is up, and the postmaster waits in its main loop for a connection or a signal. It is
	// false if the kernel does not tell.
	Sleeps  bool
	WakeUps uint64
}

var (
	// mainLoopWait matches the functions of Linux in which a process waits in select or epoll_wait.
	mainLoopWait = regexp.MustCompile(`^(do_select|core_sys_select|poll_schedule_timeout|ep_poll|do_epoll_wait)\b`)
	sleepCount   = regexp.MustCompile(`(?s)\nState:\s+S .*\nvoluntary_ctxt_switches:\s+(\d+)`)
)

// ReadPostmaster reads the postmaster from /proc.
func (s Server) ReadPostmaster() Postmaster {
	file := s.ReadPIDFile()
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", file.PID)) // empty if the process has exited
	channel, _ := os.ReadFile(fmt.Sprintf("/proc/%d/wchan", file.PID))
	count := sleepCount.FindSubmatch(status)
	if count == nil || !mainLoopWait.Match(channel) || file.Status != "ready" && file.Status != "standby" {
		return Postmaster{PID: file.PID}
	}
	wakeUps, err := strconv.ParseUint(string(count[1]), 10, 64)
	return Postmaster{PID: file.PID, Sleeps: err == nil, WakeUps: wakeUps}
}

// ReadProcesses returns the processes of the server.
func (s Server) ReadProcesses() (all []Process) {
	for _, pid := range s.processes() {
		all = append(all, ReadProcess(pid))
	}
	return all
}

// ProcessesIn returns the processes of any program whose working directory is dir.
func ProcessesIn(dir string) (all []Process) {
	wanted, err := os.Stat(dir)
	if err != nil {
		return nil
	}
	links, _ := filepath.Glob("/proc/[0-9]*") // the pattern is valid
	for _, link := range links {
		// The name comes first, because the directory of another process may be on a file system that hangs.
		if name, _ := os.Readlink(link + "/cwd"); filepath.Base(name) != wanted.Name() {
			continue
		}
		if found, err := os.Stat(link + "/cwd"); err == nil && os.SameFile(found, wanted) {
			pid, _ := strconv.Atoi(filepath.Base(link))
			all = append(all, ReadProcess(pid))
		}
	}
	return all
}

// ToolEfforts returns, by pid, the effort of each of PostgreSQL's programs whose arguments name the data directory.
func (s Server) ToolEfforts() map[int]Effort {
	efforts := map[int]Effort{}
	entries, _ := os.ReadDir("/proc") // always readable on Linux
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		if p := ReadProcess(pid); strings.Contains(p.Title+"\x00", "\x00"+s.Data+"\x00") {
			program, _, _ := strings.Cut(p.Title, "\x00")
			if strings.HasPrefix(filepath.Base(program), "pg_") || strings.Contains(p.Title, "\x00--single\x00") {
				efforts[pid] = ReadEffort(pid)
			}
		}
	}
	return efforts
}

// StartupProcess returns the process that replays WAL, or the zero process.
func (s Server) StartupProcess() Process { return s.findProcess(startupTitle) }

func (s Server) findProcess(title *regexp.Regexp) Process {
	for _, p := range s.ReadProcesses() {
		if title.MatchString(p.Title) {
			return p
		}
	}
	return Process{}
}

// AgentWaitsForLock reports whether a session is blocked on a lock. It considers only sessions that may belong to an
// agent.
func (s Server) AgentWaitsForLock() bool {
	return slices.ContainsFunc(s.ReadProcesses(), func(p Process) bool { return agentWaitsTitle.MatchString(p.Title) })
}

// CheckProcesses returns a warning about a suspended background process, or "". Queries would not reveal it: with a
// suspended checkpointer or logger, the server keeps answering until the WAL has filled the disk, or the log has filled
// its pipe.
func (s Server) CheckProcesses() string {
	if ReadProcess(s.ReadPIDFile().PID).IsSuspended() { // the watchdog has frozen the whole server, or it hangs
		return ""
	}
	for _, p := range s.ReadProcesses() {
		if p.State == "T" && !p.IsSession() { // ignore the state "t": a tracer stops a process only briefly
			return fmt.Sprintf("the process %q is stopped: kill -CONT %d", p.Title, p.PID)
		}
	}
	return ""
}

// EndClientSessions terminates all sessions except those of agents on other nodes and of replication.
func (s Server) EndClientSessions() {
	for _, p := range s.ReadProcesses() {
		if p.IsSession() && !strings.Contains(p.Title, ": "+AgentRole+" ") {
			p.Terminate()
		}
	}
}

// IsSession reports whether the process serves a client. A WAL sender does not count.
func (p Process) IsSession() bool {
	return sessionTitle.MatchString(p.Title) && !SenderTitle.MatchString(p.Title)
}

// IsCheckpointer reports whether the process writes the server's checkpoints.
func (p Process) IsCheckpointer() bool { return checkpointerTitle.MatchString(p.Title) }

// IsSuspended reports whether a signal or a debugger has suspended the process.
func (p Process) IsSuspended() bool { return process.State(p).IsSuspended() }

// IsActive reports whether the process runs, or waits for a CPU or for the disk.
func (p Process) IsActive() bool { return process.State(p).IsActive() }

// Terminate asks the process to exit, even if it is suspended.
func (p Process) Terminate() {
	_ = syscall.Kill(p.PID, syscall.SIGTERM) // it may have exited
	_ = syscall.Kill(p.PID, syscall.SIGCONT)
}

// WithTimeoutOrLockWait returns a context that ends after a timeout, or when a session of the agent waits for a lock.
func (s Server) WithTimeoutOrLockWait(
	ctx context.Context, timeout time.Duration,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	go func() {
		defer cancel()
		for tasks.Wait(ctx, tasks.Tick) == nil && !s.AgentWaitsForLock() {
		}
	}()
	return ctx, cancel
}

// WakeArchiver makes the archiver try again. After three failures, it would pause for a minute.
func (s Server) WakeArchiver() { s.SignalAll("archiver", syscall.SIGUSR1) }
