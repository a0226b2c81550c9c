package virtual

import (
	"bytes"
	"fmt"
	"io"
	"net/netip"
	"slices"
	"time"
	"unsafe"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/assert"
)

// kernel answers the system calls of all machines. Its exported methods implement syscall.Sim of the overlay.
type kernel struct {
	calls       [512]systemCall
	timing      timing
	booted      time.Time
	machines    []*Machine
	processes   []*process    // by id
	descriptors []*descriptor // indexed by number - firstDescriptor; nil once closed
	root, hosts *inode        // the root directory and /etc/hosts
	lastInode   uint64        // last inode number
	hash        *xxhash.Digest
	log         io.Writer
	observers   []func(Event) bool
	leaks       []string
	collector   collector
	idleWork    chan func() // functions that whenIdle has queued
}

// systemCall is the implementation of a system call.
type systemCall struct {
	// pointers contains the positions of the arguments that are passed as call.ptr1 and call.ptr2. Positions count from
	// 1, and 0 means none.
	pointers [2]uint8
	do       func(*kernel, call) (int, unix.Errno)
}

// pointersAt returns systemCall.pointers for a call whose pointer arguments are at the given positions.
func pointersAt(positions ...uint8) (pointers [2]uint8) {
	copy(pointers[:], positions)
	return pointers
}

// call contains the arguments of a system call.
type call struct {
	process    *process
	args       [6]uintptr
	ptr1, ptr2 unsafe.Pointer // the pointer arguments; they may point into a stack, so must not be stored
}

func (c call) int(i int) int { return int(int32(c.args[i])) }

// buffer returns the buffer of a call such as read, whose third argument is its length.
func (c call) buffer() []byte { return unsafe.Slice((*byte)(c.ptr1), c.args[2]) }

// success is the error number of a system call that has succeeded.
const success unix.Errno = 0

// realKernel is returned instead of an error to pass a call on to the real kernel.
const realKernel = unix.Errno(1 << 20)

func newKernel(log io.Writer) *kernel {
	k := &kernel{hash: xxhash.New(), log: log, collector: startCollector()}
	all := []map[uintptr]systemCall{descriptorCalls(), fileCalls(), pathCalls(), socketCalls(), processCalls()}
	for _, calls := range all {
		for trap, c := range calls {
			k.calls[trap] = c
		}
	}
	return k
}

// boot creates the files that programs expect, and the first two processes: one for the kernel, and one for the caller
// of Run.
func (k *kernel) boot() {
	k.timing, k.idleWork = drawTiming(), make(chan func())
	k.root = k.newInode(unix.S_IFDIR | 0o755)
	k.root.parent = k.root
	k.install("/tmp", unix.S_IFDIR|0o777, "")
	k.install("/dev/null", unix.S_IFCHR|0o666, "")
	k.hosts = k.install("/etc/hosts", unix.S_IFREG|0o644, "127.0.0.1 localhost\n")
	for name := range patched.programs {
		k.install(BinDir+"/"+name, unix.S_IFREG|0o755, name)
	}
	home := k.addMachine("home", netip.AddrFrom4([4]byte{10, 0, 255, 1}))
	patched.enter(&k.newProcess(home).schedule)
	k.booted = time.Now()
	go func() {
		for f := range k.idleWork {
			patched.wait()
			f()
		}
	}()
	first := k.newProcess(home)
	first.env = []string{"PATH=" + BinDir, "HOME=/tmp", "USER=operator", assert.Variable + "=1"}
	first.applyTiming(k.timing)
	patched.enter(&first.schedule)
}

// whenIdle calls f when all other goroutines are blocked, and waits for it. Only then is it safe to stop a process. All
// simulated processes share Go's package variables, and a goroutine that was stopped while it held a package-level lock
// would block the other processes.
func (k *kernel) whenIdle(f func()) {
	done := make(chan struct{})
	k.idleWork <- func() {
		f()
		close(done)
	}
	<-done
}

// afterFunc is time.AfterFunc for work of the kernel, which continues when the calling process is paused or killed.
func (k *kernel) afterFunc(d time.Duration, f func()) *time.Timer {
	defer patched.enter(patched.current())
	patched.enter(&k.processes[kernelID].schedule)
	return time.AfterFunc(d, f)
}

func (k *kernel) current() *process { return k.processes[patched.current().ID] }

// Syscall executes a system call. It returns false if the real kernel must do so.
func (k *kernel) Syscall(trap uintptr, args [6]uintptr, p, q unsafe.Pointer) (uintptr, unix.Errno, bool) {
	if k.calls[trap].do == nil {
		panic(fmt.Sprintf("system call %d is not simulated: add it to package virtual", trap))
	}
	c := call{k.current(), args, p, q}
	if fails := c.process.machine.disk.fails; fails != nil && k.usesDisk(trap, c) && fails() {
		result, err := k.failOnDisk(trap, c)
		return uintptr(result), err, true
	}
	result, err := k.calls[trap].do(k, c)
	return uintptr(result), err, err != realKernel
}

// returns implements a system call that has no effect.
func returns(err unix.Errno) func(*kernel, call) (int, unix.Errno) {
	return func(*kernel, call) (int, unix.Errno) { return 0, err }
}

// output adds what a process has written to its standard output or error to the merged log.
func (k *kernel) output(p *process, text []byte) {
	p.partialLine = append(p.partialLine, text...)
	for {
		line, rest, complete := bytes.Cut(p.partialLine, []byte("\n"))
		if !complete {
			return
		}
		p.partialLine = rest
		k.logLine(p, string(line))
		k.notify(Event{Machine: p.machine, Output: string(line)})
	}
}

func (k *kernel) logLine(p *process, line string) {
	prefix := epoch.Add(time.Since(k.booted)).Format("15:04:05.000 ") + p.machine.Name + " " + p.name + ": "
	_, _ = io.WriteString(k.log, prefix+line+"\n") // the result of a run does not depend on the log
}

func (k *kernel) notify(e Event) {
	k.observers = slices.DeleteFunc(k.observers, func(f func(Event) bool) bool { return !f(e) })
}

// event wakes all goroutines that wait for it. The zero value is ready for use.
type event struct{ fired chan struct{} }

func (e *event) next() <-chan struct{} {
	if e.fired == nil {
		e.fired = make(chan struct{})
	}
	return e.fired
}

func (e *event) fire() {
	if e.fired != nil {
		close(e.fired)
		e.fired = nil
	}
}
