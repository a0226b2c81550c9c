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
	// SentSegments and SentBytes count what it has sent over TCP, without headers and retransmissions.
	SentSegments, SentBytes int

	k      *kernel
	booted time.Time
	off    bool // it has lost its power, and no process was started since
	disk   disk
	links  map[*Machine]*Link
	bound  []*socket // sockets with a port of their choice
	port   uint16    // last ephemeral port

	starved, clockError time.Duration // see Starve and SetClock
	unixRefused         bool
}

func (k *kernel) addMachine(name string, ip netip.Addr) *Machine {
	m := &Machine{Name: name, IP: ip, k: k, CPUs: oneOf(1, 2, 4), links: make(map[*Machine]*Link)}
	m.booted = time.Now().Add(-rand.N(1000 * time.Hour))
	k.machines = append(k.machines, m)
	k.hosts.data = fmt.Appendf(k.hosts.data, "%s %s\n", ip, name)
	return m
}

// Env returns the entry of an environment that starts a process on this machine, instead of on that of its parent.
func (m *Machine) Env() string { return machineVariable + "=" + m.Name }

// LosePower kills all processes of the machine, and loses some of its unsynced writes. Peers are not told that its
// connections have ended. The machine drops all packets until a process is started on it.
func (m *Machine) LosePower() {
	m.k.atRest(func() {
		m.off = true
		for _, p := range m.k.processes {
			if p.machine == m {
				m.k.end(p, killedBy(unix.SIGKILL))
			}
		}
		m.disk.loseUnsynced()
	})
}

// Starve makes the goroutines of the machine's processes sleep often, each time for up to longest, as on an overloaded
// machine. A duration of 0 ends that.
func (m *Machine) Starve(longest time.Duration) {
	m.starved = longest
	for _, p := range m.k.processes {
		if p.machine == m {
			p.disturb(m.k.timing)
		}
	}
}

// SetClock sets the wall clock of the machine to the true time plus wrongBy. Its monotonic clock is not affected.
func (m *Machine) SetClock(wrongBy time.Duration) {
	m.clockError = wrongBy
	for _, p := range m.k.processes {
		if p.machine == m {
			p.ClockNanos = int64(wrongBy)
		}
	}
}

// StallDisk blocks all syncs of the machine, or lets them continue.
func (m *Machine) StallDisk(stalled bool) {
	m.disk.stalled = stalled
	m.disk.continued.fire()
}

// FillDisk makes all writes that extend a file fail with ENOSPC, or ends that.
func (m *Machine) FillDisk(full bool) { m.disk.full = full }

// ResetConnections breaks all TCP connections of the machine, as a firewall does that has lost its state. The peers
// learn of it with their next segment.
func (m *Machine) ResetConnections() {
	for _, d := range m.k.descriptors {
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
	for _, d := range m.k.descriptors {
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
	for _, d := range m.k.descriptors {
		if d == nil || d.owner.machine != m {
			continue
		}
		if s, ok := d.stream.(*socket); ok && s.family == unix.AF_UNIX && s.target != nil {
			s.fail(unix.ECONNRESET)
		}
	}
}

// RefuseUnixConnections keeps the processes of the machine from connecting to Unix sockets, or ends that.
func (m *Machine) RefuseUnixConnections(refuse bool) { m.unixRefused = refuse }
