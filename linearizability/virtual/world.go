package virtual

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/netip"
	"runtime/debug"
	"strings"
	"syscall"
	"time"
)

// BinDir is the directory that contains the programs cairn, shardkv and probe.
const BinDir = "/usr/bin"

// epoch is the time at which a simulation starts. It is later than any real time that a library may have recorded
// during its initialization.
var epoch = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)

// patchedGo contains the functions that the overlay adds to Go.
type patchedGo struct {
	run  func(k *kernel, seed uint64, now int64, f func())
	wait func() // waits until all other goroutines are blocked
	thaw func() // continues the goroutines of processes that are no longer frozen
	// place returns a hash of the last depth calls that have led to it.
	place func(depth int) uint64
	// mark marks the goroutine that waits for a channel, if there is one. marked returns the caller's mark.
	mark   func(chan<- struct{}, string) bool
	marked func() string
	// enter makes the calling goroutine part of a process.
	enter      func(*schedule)
	current    func() *schedule
	goroutines func(*schedule) int
	programs   map[string]func()
}

// patched is nil in a build without the overlay.
var patched *patchedGo

// Available reports whether this binary was built by Build, so that it can call Run.
func Available() bool { return patched != nil }

// World is a set of machines and their network. Its methods, and those of its machines, may be called by any goroutine
// under Run.
type World struct{ kernel *kernel }

// Run calls main in virtual time, as the first process of the machine Home. The seed determines how often goroutines
// switch, and how slow disks and links are. The output of all other processes is merged into log, which must not take a
// lock, nor be os.Stdout or os.Stderr.
//
// Run returns when main has returned. The other goroutines then stay blocked forever, so a process can call Run only
// once. That process must have been started with the environment that Environ returns. A panic in any simulated process
// ends the real one.
func Run(seed uint64, log io.Writer, main func(*World)) error {
	if !Available() {
		return errors.New("this binary was built without the overlay for virtual time")
	}
	k := newKernel(log)
	ended := make(chan struct{})
	go func() {
		defer func() {
			select {
			case <-ended:
				_ = recover() // package synctest reports the goroutines that are left as a deadlock
			default:
			}
		}()
		patched.run(k, seed, epoch.UnixNano(), func() {
			k.boot()
			main(&World{k})
			k.whenIdle(func() {
				for _, p := range k.processes {
					p.Frozen = true
				}
				close(ended)
			})
		})
	}()
	<-ended
	return nil
}

// Environ returns the environment for a process that calls Run.
func Environ() []string {
	return []string{"GOMAXPROCS=1", "GOGC=200", "GODEBUG=adaptivestackstart=0,gcshrinkstackoff=1", "TZ=UTC"}
}

// Limits of a simulation with up to nine nodes.
const (
	cpuLimit    = 2 * time.Minute
	memoryLimit = 6 << 30
	idleLimit   = 20 * cpuLimit // real time; catches a process that is stuck without using the CPU
)

// EnforceLimits crashes the process, with the stacks of all goroutines, when it hangs, spins or uses too much memory.
// A factor above 1 permits a larger simulation. It never returns, and its goroutine must be started before Run.
func EnforceLimits(factor int64) {
	debug.SetTraceback("all")
	start := time.Now()
	for range time.Tick(time.Second) {
		var used syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &used) // fails only for invalid arguments
		cpu := time.Duration(used.Utime.Nano() + used.Stime.Nano())
		tooLarge := used.Maxrss<<10 > memoryLimit*min(factor, 2)
		if cpu/time.Duration(factor) > cpuLimit || tooLarge || time.Since(start) > idleLimit {
			panic(fmt.Sprintf("the simulation exceeds its limits, with %s of CPU time and %d MiB",
				cpu, used.Maxrss>>10))
		}
	}
}

// Calm replaces the random timing of the run by the timing of an idle machine with an ordinary disk, for tests that
// assert times. The seed still decides the order of goroutines. Calm must be called before the first process is
// started.
func (w *World) Calm() {
	w.kernel.timing = timing{yield: 64, sync: 8 * time.Millisecond, jitter: 2 * time.Millisecond}
	w.kernel.processes[callerID].applyTiming(w.kernel.timing)
}

// Home returns the machine of the caller of Run. Its address is 10.0.255.1, and it never fails.
func (w *World) Home() *Machine { return w.kernel.machines[0] }

// AddMachine adds a machine with a host name and an IPv4 address.
func (w *World) AddMachine(name string, ip netip.Addr) *Machine { return w.kernel.addMachine(name, ip) }

// Hash returns a hash of all data that was sent over the network, and of when it was sent. Two runs with the same hash
// have behaved identically.
func (w *World) Hash() uint64 { return w.kernel.hash.Sum64() }

// Elapsed returns the virtual time since the start.
func (w *World) Elapsed() time.Duration { return time.Since(w.kernel.booted) }

// Leaks returns the stacks of goroutines that were left when a process had stopped gracefully after SIGTERM.
func (w *World) Leaks() []string { return w.kernel.leaks }

// String describes the timing that Run has drawn.
func (w *World) String() string {
	t := w.kernel.timing
	return fmt.Sprintf("yield 1/%d, stall 1/%d and linger 1/%d for %s, sync %s, jitter %s",
		t.yield, t.stall, t.linger, t.stallFor, t.sync, t.jitter)
}

// Current returns the process of the calling goroutine.
func (w *World) Current() Process { return Process{w.kernel.current()} }

// Place identifies the chain of calls that has led to the caller. A place that is rarely visited is rarely tested.
func (w *World) Place() uint64 {
	const depth = 14 // reaches from a system call through Go's library and Pebble into Cairn
	return patched.place(depth)
}

// Wake sends a value to the goroutine that waits for a channel, if there is one. From then on, WokenBy returns the
// reason in that goroutine, and in those that it starts.
func (w *World) Wake(c chan<- struct{}, reason string) {
	if patched.mark(c, reason) {
		select {
		case c <- struct{}{}:
		default:
		}
	}
}

// WokenBy returns the reason that Wake was given for the calling goroutine, or "".
func (w *World) WokenBy() string { return patched.marked() }

// Note adds a line to the merged log, in the name of the calling process. It takes no lock.
func (w *World) Note(line string) { w.kernel.logLine(w.kernel.current(), line) }

// Deadlocked returns the stacks of the goroutines, on all machines except Home, that wait for a lock.
func (w *World) Deadlocked() (stacks []string) {
	w.kernel.whenIdle(func() {
		for _, p := range w.kernel.processes {
			if p.Frozen || p.machine == w.Home() {
				continue
			}
			for _, stack := range p.stacks() {
				if strings.Contains(stack, " [sync.Mutex.") || strings.Contains(stack, " [sync.RWMutex.") {
					stacks = append(stacks, p.machine.Name+" "+p.name+": "+stack)
				}
			}
		}
	})
	return stacks
}

// Observe calls f for each Event from now on, until f returns false. f must neither block nor take a lock.
func (w *World) Observe(f func(Event) bool) { w.kernel.observers = append(w.kernel.observers, f) }

// Event is a step of a process at which a fault is likely to find a bug.
type Event struct {
	Machine *Machine
	Output  string // a line that the process wrote to its standard output or error
	File    string // the base name of a file that the process created, renamed or removed
}

// timing is the speed of the machines. Each run draws a new timing, because any fixed timing would hide some bugs.
type timing struct {
	yield, stall uint32 // see the fields Yield, Stall and Linger of schedule
	linger       uint32
	stallFor     time.Duration // longest stall
	sync         time.Duration // longest sync of a file
	jitter       time.Duration // longest additional delay of a segment
}

func drawTiming() timing {
	return timing{
		yield:    oneOf[uint32](0, 8, 64),
		stall:    oneOf[uint32](0, 500, 5000),
		linger:   oneOf[uint32](0, 16, 64),
		stallFor: oneOf(time.Millisecond, 20*time.Millisecond),
		sync:     oneOf(200*time.Microsecond, 2*time.Millisecond, 10*time.Millisecond),
		jitter:   oneOf(100*time.Microsecond, time.Millisecond, 5*time.Millisecond),
	}
}

func oneOf[T any](choices ...T) T { return choices[rand.IntN(len(choices))] }
