package virtual

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"time"

	"golang.org/x/sys/unix"
)

// machineVariable is the environment variable that selects the machine of a new process.
const machineVariable = "VIRTUAL_MACHINE"

// Machine is a host with processes, a disk and an address. All machines see the same files, but each has its own
// unsynced writes.
type Machine struct {
	Name string
	IP   netip.Addr
	// CPUs is the number of cores that new processes see. It is drawn at random.
	CPUs int
	// SentSegments and SentBytes count what the machine has sent over TCP, without headers and retransmissions.
	SentSegments, SentBytes int

	kernel     *kernel
	booted     time.Time
	poweredOff bool // the machine has lost power, and no process was started on it since
	disk       disk
	links      map[*Machine]*Link
	bound      []*socket // sockets that were bound to a port with bind
	lastPort   uint16    // last ephemeral port

	maxStarveSleep, clockError time.Duration // see Starve and SetClock
	hold                       uint32        // see HoldGoroutines
	unixRefused                bool
	stalledProgram             string // see StallDiskOf
	slowProgram                string // see SlowDiskOf
	syncDelay                  time.Duration
}

func (k *kernel) addMachine(name string, ip netip.Addr) *Machine {
	m := &Machine{Name: name, IP: ip, kernel: k, CPUs: oneOf(1, 2, 4), links: make(map[*Machine]*Link)}
	m.booted = time.Now().Add(-rand.N(1000 * time.Hour))
	k.machines = append(k.machines, m)
	k.hosts.data = fmt.Appendf(k.hosts.data, "%s %s\n", ip, name)
	return m
}

// Env returns an environment entry that makes a new process start on this machine, instead of on its parent's machine.
func (m *Machine) Env() string { return machineVariable + "=" + m.Name }

// LosePower kills all processes of the machine, and loses some of its unsynced writes. Peers are not told that its
// connections have ended. The machine drops all packets until a process is started on it.
func (m *Machine) LosePower() {
	m.kernel.whenIdle(func() {
		m.poweredOff = true
		for _, p := range m.kernel.processes {
			if p.machine == m {
				m.kernel.end(p, killedBy(unix.SIGKILL))
			}
		}
		m.disk.loseUnsynced()
	})
}

// Starve simulates an overloaded machine: the goroutines of its processes sleep often, each time for up to maxSleep.
// Starve(0) ends the overload.
func (m *Machine) Starve(maxSleep time.Duration) {
	m.maxStarveSleep = maxSleep
	m.applyTiming()
}

// LongestHold is the longest time for which HoldGoroutines stops a goroutine.
const LongestHold = 6 * time.Second

// HoldGoroutines stops single goroutines of the machine before a lock, a send or a select, while all others continue.
// It chooses one place in the code out of oneIn, however often the place is visited, and chooses again every four
// seconds. HoldGoroutines(0) ends that, but the stopped goroutines stay so for up to LongestHold.
func (m *Machine) HoldGoroutines(oneIn uint32) {
	m.hold = oneIn
	m.applyTiming()
}

func (m *Machine) applyTiming() {
	for _, p := range m.kernel.processes {
		if p.machine == m {
			p.applyTiming(m.kernel.timing)
		}
	}
}

// SetClock sets the wall clock of the machine to the true time plus wrongBy. Its monotonic clock is not affected.
func (m *Machine) SetClock(wrongBy time.Duration) {
	m.clockError = wrongBy
	for _, p := range m.kernel.processes {
		if p.machine == m {
			p.ClockNanos = int64(wrongBy)
		}
	}
}

// StallDisk blocks all syncs of the machine, or lets them continue.
func (m *Machine) StallDisk(stalled bool) {
	m.disk.stalled = stalled
	m.disk.stallEnded.fire()
}

// StallDiskOf blocks the syncs of one program, as if it had a separate disk. The name "" lets them continue.
func (m *Machine) StallDiskOf(program string) {
	m.stalledProgram = program
	m.disk.stallEnded.fire()
}

// SlowDiskOf adds a delay to each sync of one program, as if it had a separate disk.
func (m *Machine) SlowDiskOf(program string, delay time.Duration) {
	m.slowProgram, m.syncDelay = program, delay
}

// FillDisk sets whether the disk is full. On a full disk, all writes that extend a file fail with ENOSPC.
func (m *Machine) FillDisk(full bool) { m.disk.full = full }

// FailDisk makes the disk unreliable. fails is called for each system call that uses the disk, and must neither block
// nor take a lock. If it returns true, the call fails with EIO, or a read returns one wrong bit. nil repairs the disk.
func (m *Machine) FailDisk(fails func() bool) { m.disk.fails = fails }

// ReportFreeSpace sets the free bytes that statfs reports for the disk, without failing any write. 0 restores the
// default, which is half of the disk.
func (m *Machine) ReportFreeSpace(bytes uint64) { m.disk.reportedFree = bytes }

// ResetConnections breaks all TCP connections of the machine, like a firewall that has lost its state. A peer notices
// the reset when it sends its next segment.
func (m *Machine) ResetConnections() {
	for _, d := range m.kernel.descriptors {
		if d == nil || d.owner.machine != m {
			continue
		}
		if s, ok := d.stream.(*socket); ok && s.connected && s.family == unix.AF_INET && s.err == 0 {
			s.abandon(unix.ECONNRESET)
		}
	}
}

// Connections returns the number of the machine's open TCP connections, in either direction.
func (m *Machine) Connections() (n int) {
	for _, d := range m.kernel.descriptors {
		if d == nil || d.owner.machine != m {
			continue
		}
		if s, ok := d.stream.(*socket); ok && s.connected && s.family == unix.AF_INET {
			n++
		}
	}
	return n
}

// ResetUnixConnections breaks the connections that processes of the machine have opened to Unix sockets. The other ends
// learn of it when they write.
func (m *Machine) ResetUnixConnections() {
	for _, d := range m.kernel.descriptors {
		if d == nil || d.owner.machine != m {
			continue
		}
		if s, ok := d.stream.(*socket); ok && s.family == unix.AF_UNIX && s.target != nil {
			s.fail(unix.ECONNRESET)
		}
	}
}

// RefuseUnixConnections sets whether the processes of the machine get ECONNREFUSED when they connect to a Unix socket.
func (m *Machine) RefuseUnixConnections(refuse bool) { m.unixRefused = refuse }
