package virtual

import (
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// schedule is the state of a process that the patched Go runtime uses. Its fields must match runtime.SimProcess of the
// overlay.
type schedule struct {
	ID, CPUs int
	Frozen   bool // the goroutines of the process do not run
	// Before each lock, send and select, a goroutine lets others run with probability 1/Yield, and sleeps for up to
	// StallNanos with probability 1/Stall. 0 means never.
	Yield, Stall uint32
	// Stall mostly delays code that runs often. Linger adds delays to code that runs rarely: at a place that was passed
	// n times before, a goroutine sleeps with probability 1/(Linger+n).
	Linger uint32
	// Hold stops a goroutine for up to LongestHold. Every four seconds, each place has one chance in Hold.
	Hold       uint32
	StallNanos int64
	ClockNanos int64 // offset of the process's wall clock from the true time
}

// The IDs of the first two processes. The kernel's process delivers TCP segments and ends other processes. The second
// process is the caller of Run.
const (
	kernelID = iota
	callerID
)

// process is a running program, or one that has ended.
type process struct {
	schedule
	machine    *Machine
	name, path string // name and path of the program
	args, env  []string
	dir        string
	stdio      [3]*descriptor
	logger     any // the process's default logger of package slog

	handlers    []handler
	terminated  bool       // the process has handled SIGTERM
	dependents  []*process // children that are killed when this process ends
	successor   *process   // the process that replaced this one through Exec
	partialLine []byte     // output without a line break yet

	ended  chan struct{}
	status unix.WaitStatus
}

// Process is a simulated process. Its methods neither block nor take a lock.
type Process struct{ process *process }

// Machine returns the machine on which the process runs.
func (p Process) Machine() *Machine { return p.process.machine }

// Args returns the command line.
func (p Process) Args() []string { return p.process.args }

// Ended reports whether the process has ended.
func (p Process) Ended() bool { return p.process.hasEnded() }

// handler is a channel of signal.Notify.
type handler struct {
	channel chan<- os.Signal
	signals []os.Signal // empty means all
}

func processCalls() map[uintptr]systemCall {
	return map[uintptr]systemCall{
		unix.SYS_KILL:          {do: sysKill},
		unix.SYS_WAIT4:         {pointersAt(2), sysWait4},
		unix.SYS_WAITID:        {do: returns(unix.ENOSYS)},
		unix.SYS_PIDFD_OPEN:    {do: returns(unix.ENOSYS)},
		unix.SYS_GETRUSAGE:     {do: returns(success)}, // computing takes no time
		unix.SYS_UNAME:         {pointersAt(1), sysUname},
		unix.SYS_CLOCK_GETTIME: {pointersAt(2), sysClockGettime},
	}
}

func (k *kernel) newProcess(m *Machine) *process {
	p := &process{machine: m, dir: "/", ended: make(chan struct{})}
	p.ID, p.CPUs, p.ClockNanos = len(k.processes), m.CPUs, int64(m.clockError)
	k.processes = append(k.processes, p)
	return p
}

// applyTiming sets how often the goroutines of a process are interrupted.
func (p *process) applyTiming(t timing) {
	const starvedStall = 20
	p.Yield, p.Stall, p.Linger, p.StallNanos = t.yield, t.stall, t.linger, int64(t.stallFor)
	p.Hold = p.machine.hold
	if p.machine == p.machine.kernel.machines[0] {
		p.Linger = 0 // delaying the harness and its commands is not worth the cost
	}
	if p.machine.maxStarveSleep > 0 {
		p.Stall, p.StallNanos = starvedStall, int64(p.machine.maxStarveSleep)
	}
}

func (p *process) hasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// Spawn starts a process. The content of the file at path is the name of its program.
func (k *kernel) Spawn(path string, args []string, attr *syscall.ProcAttr) (pid int, err error) {
	parent := k.current()
	var stdio [3]*descriptor
	for i := range stdio {
		var errno unix.Errno
		stdio[i], errno = k.descriptor(parent, int(attr.Files[i]))
		if errno != 0 {
			return 0, fmt.Errorf("standard stream %d is not a simulated file", i)
		}
	}
	p, err := k.start(parent, path, args, attr.Env, stdio)
	if err != nil {
		return 0, err
	}
	if attr.Dir != "" {
		p.dir = attr.Dir
	}
	if attr.Sys != nil && attr.Sys.Pdeathsig != 0 {
		parent.dependents = append(parent.dependents, p)
	}
	return p.ID, nil
}

// Exec replaces the calling process. It returns only if it fails.
func (k *kernel) Exec(path string, args, env []string) error {
	p := k.current()
	var err error
	k.whenIdle(func() {
		if p.hasEnded() {
			return
		}
		p.successor, err = k.start(p, path, args, env, p.stdio)
		if err == nil {
			k.end(p, 0 /* status */)
		}
	})
	return err
}

func (k *kernel) start(parent *process, path string, args, env []string, stdio [3]*descriptor) (*process, error) {
	at, errno := k.resolve(parent, unix.AT_FDCWD, path, followLink)
	if errno != 0 || at.inode == nil {
		return nil, unix.ENOENT
	}
	main := patched.programs[string(at.inode.data)]
	if main == nil {
		return nil, unix.ENOEXEC
	}
	m := parent.machine
	for _, other := range k.machines {
		if slices.Contains(env, other.Env()) {
			m = other
		}
	}
	if m.poweredOff {
		m.poweredOff, m.booted = false, time.Now()
	}
	p := k.newProcess(m)
	p.name, p.path, p.args, p.env, p.dir = string(at.inode.data), path, args, env, parent.dir
	p.applyTiming(k.timing)
	for i, d := range stdio {
		p.stdio[i] = d.shareWith(p)
	}
	k.logLine(p, "$ "+strings.Join(args, " "))
	defer patched.enter(patched.current())
	patched.enter(&p.schedule)
	go func() {
		main()
		k.Exit(0)
	}()
	return p, nil
}

// leakTimeout is the time that goroutines have to end after a graceful stop.
const leakTimeout = LongestHold + 2*time.Second

// Exit ends the calling process. It does not return.
func (k *kernel) Exit(code int) {
	p := k.current()
	if p.ID == callerID {
		panic("the caller of Run must return instead of calling os.Exit")
	}
	if code == 0 && p.terminated {
		for end := time.Now().Add(leakTimeout); patched.goroutines(&p.schedule) > 1; time.Sleep(leakTimeout / 400) {
			if time.Now().After(end) {
				k.leaks = append(k.leaks, p.machine.Name+" "+p.name+":\n"+strings.Join(p.stacks()[1:], "\n\n"))
				break
			}
		}
	}
	k.whenIdle(func() { k.end(p, unix.WaitStatus(code<<8)) })
}

func killedBy(s unix.Signal) unix.WaitStatus { return unix.WaitStatus(s) }

// end stops the goroutines of a process forever, and closes its descriptors. No deferred function runs. It must be
// called through whenIdle.
func (k *kernel) end(p *process, status unix.WaitStatus) {
	if p.hasEnded() {
		return
	}
	p.Frozen, p.status = true, status
	close(p.ended)
	switch {
	case p.machine.poweredOff:
		k.logLine(p, "loss of power")
	case status.Signaled():
		k.logLine(p, "signal: "+status.Signal().String())
	case p.successor == nil:
		k.logLine(p, fmt.Sprint("exit ", status.ExitStatus()))
	}
	for i, d := range k.descriptors {
		if d != nil && d.owner == p {
			k.descriptors[i] = nil
			d.release()
		}
	}
	for _, d := range p.stdio {
		d.release()
	}
	for _, child := range p.dependents {
		k.end(child, killedBy(unix.SIGKILL))
	}
}

// stacks returns the stacks of the goroutines of a process. The stack of the calling goroutine comes first.
func (p *process) stacks() []string {
	all := make([]byte, 64<<20)
	all = all[:runtime.Stack(all, true)]
	mark := fmt.Sprint(", process ", p.ID, "]")
	stacks := strings.Split(string(all), "\n\n")
	return slices.DeleteFunc(stacks, func(s string) bool { return !strings.Contains(s, mark) })
}

// find returns the process with an id, or the process that has replaced it; nil if there is none.
func (k *kernel) find(pid int) *process {
	if pid <= callerID || pid >= len(k.processes) {
		return nil
	}
	p := k.processes[pid]
	for p.successor != nil {
		p = p.successor
	}
	return p
}

func sysKill(k *kernel, c call) (int, unix.Errno) {
	pid, signal := max(c.int(0), -c.int(0)), unix.Signal(c.int(1))
	if k.find(pid) == nil {
		return 0, unix.ESRCH
	}
	k.whenIdle(func() {
		if p := k.find(pid); !p.hasEnded() {
			k.signal(p, signal)
		}
	})
	return 0, 0
}

func (k *kernel) signal(p *process, s unix.Signal) {
	if s == 0 {
		return
	}
	if s == unix.SIGSTOP || s == unix.SIGCONT {
		k.logLine(p, "signal: "+s.String())
		p.Frozen = s == unix.SIGSTOP
		patched.thaw()
		return
	}
	handled := false
	for _, h := range p.handlers {
		if s != unix.SIGKILL && (len(h.signals) == 0 || slices.Contains(h.signals, os.Signal(s))) {
			handled = true
			select {
			case h.channel <- s:
			default:
			}
		}
	}
	switch {
	case handled:
		k.logLine(p, "handles signal: "+s.String())
		p.terminated = p.terminated || s == unix.SIGTERM
	case s == unix.SIGQUIT:
		stacks := []byte("SIGQUIT: quit\n" + strings.Join(p.stacks(), "\n\n") + "\n")
		_, _ = p.stdio[2].write(stacks) // the reader may be gone
		k.end(p, killedBy(s))
	default:
		k.end(p, killedBy(s))
	}
}

func sysWait4(k *kernel, c call) (int, unix.Errno) {
	if k.find(c.int(0)) == nil {
		return 0, unix.ECHILD
	}
	for !k.find(c.int(0)).hasEnded() {
		<-k.find(c.int(0)).ended
	}
	*(*unix.WaitStatus)(c.ptr1) = k.find(c.int(0)).status
	return c.int(0), 0
}

func sysUname(_ *kernel, c call) (int, unix.Errno) {
	copy((*unix.Utsname)(c.ptr1).Nodename[:], c.process.machine.Name)
	return 0, 0
}

func sysClockGettime(k *kernel, c call) (int, unix.Errno) {
	nanos := int64(time.Since(c.process.machine.booted))
	switch c.int(0) {
	case unix.CLOCK_REALTIME:
		nanos = time.Now().UnixNano()
	case unix.CLOCK_MONOTONIC_RAW: // equal on all machines, so that tests can compare their times
		nanos = int64(time.Since(k.booted))
	}
	*(*unix.Timespec)(c.ptr1) = unix.NsecToTimespec(nanos)
	return 0, 0
}

// Notify implements signal.Notify, and signal.Stop if signals is nil.
func (k *kernel) Notify(channel, signals any) {
	p, c := k.current(), channel.(chan<- os.Signal)
	if signals == nil {
		p.handlers = slices.DeleteFunc(p.handlers, func(h handler) bool { return h.channel == c })
		return
	}
	p.handlers = append(p.handlers, handler{c, signals.([]os.Signal)})
}

// Args returns the command line of the calling process.
func (k *kernel) Args() []string { return k.current().args }

// Environ returns the environment of the calling process.
func (k *kernel) Environ() []string { return k.current().env }

// Logger returns a pointer to the variable that holds the calling process's default logger.
func (k *kernel) Logger() *any { return &k.current().logger }
