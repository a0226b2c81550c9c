package virtual

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// socket is a listener, or one end of a TCP connection, a Unix connection or a pipe. It never blocks.
type socket struct {
	machine       *Machine
	family, kind  int
	local, remote netip.AddrPort
	path          string // the path to which a Unix socket is bound
	pipe          bool   // a pipe's buffer has no limit, so writes to the standard streams never block

	listening bool
	backlog   []*socket

	peer        *socket
	dialing     bool // connect was called, and the caller has not waited for the outcome yet
	connected   bool
	received    bytes.Buffer
	finReceived bool       // the peer sends nothing more
	finSent     bool       // this end sends nothing more
	closed      bool       // the process has closed the socket
	err         unix.Errno // why the connection was refused or has broken
	sender

	readable, writable event
}

// socketBytes is the amount of sent but unread data at which writes block.
const socketBytes = 2 << 20

func socketCalls() map[uintptr]systemCall {
	return map[uintptr]systemCall{
		unix.SYS_SOCKET:      {do: sysSocket},
		unix.SYS_PIPE2:       {pointersAt(1), sysPipe},
		unix.SYS_BIND:        {pointersAt(2), onStream((*socket).bind)},
		unix.SYS_LISTEN:      {do: onStream((*socket).listen)},
		unix.SYS_ACCEPT4:     {pointersAt(2, 3), onStream((*socket).accept)},
		unix.SYS_CONNECT:     {pointersAt(2), onStream((*socket).connect)},
		unix.SYS_GETSOCKNAME: {pointersAt(2, 3), onStream((*socket).getsockname)},
		unix.SYS_GETPEERNAME: {pointersAt(2, 3), onStream((*socket).getpeername)},
		unix.SYS_GETSOCKOPT:  {pointersAt(4), onStream((*socket).getsockopt)},
		unix.SYS_SETSOCKOPT:  {pointersAt(4), onStream((*socket).setsockopt)},
		unix.SYS_RECVFROM:    {pointersAt(2), onStream((*socket).recvfrom)},
		unix.SYS_SHUTDOWN:    {do: onStream((*socket).shutdown)},
	}
}

func sysSocket(k *kernel, c call) (int, unix.Errno) {
	family, kind, protocol := c.int(0), c.int(1)&^(unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC), c.int(2)
	if family != unix.AF_INET && family != unix.AF_UNIX {
		return 0, unix.EAFNOSUPPORT
	}
	if protocol == unix.IPPROTO_MPTCP {
		return 0, unix.EPROTONOSUPPORT
	}
	return k.open(c.process, &socket{machine: c.process.machine, family: family, kind: kind}), 0
}

func sysPipe(k *kernel, c call) (int, unix.Errno) {
	in := &socket{machine: c.process.machine, family: unix.AF_UNIX, pipe: true, connected: true}
	out := in.newPeer(in.machine)
	*(*[2]int32)(c.ptr1) = [2]int32{int32(k.open(c.process, in)), int32(k.open(c.process, out))}
	return 0, 0
}

// newPeer returns the other end of a connection.
func (s *socket) newPeer(m *Machine) *socket {
	s.peer = &socket{machine: m, family: s.family, local: s.remote, remote: s.local, pipe: s.pipe}
	s.peer.peer, s.peer.connected = s, true
	return s.peer
}

func (s *socket) wake() {
	s.readable.fire()
	s.writable.fire()
}

func inetAddress(p unsafe.Pointer) netip.AddrPort {
	raw := (*unix.RawSockaddrInet4)(p)
	port := binary.BigEndian.Uint16((*[2]byte)(unsafe.Pointer(&raw.Port))[:])
	return netip.AddrPortFrom(netip.AddrFrom4(raw.Addr), port)
}

func unixPath(p unsafe.Pointer) string {
	return cString(unsafe.Pointer(&(*unix.RawSockaddrUnix)(p).Path))
}

// putAddress writes an address to the result argument of a call such as getsockname.
func (s *socket) putAddress(c call, at netip.AddrPort) {
	if s.family == unix.AF_UNIX {
		raw := (*unix.RawSockaddrUnix)(c.ptr1)
		raw.Family = unix.AF_UNIX
		copy(unsafe.Slice((*byte)(unsafe.Pointer(&raw.Path)), len(raw.Path)), s.path)
		return
	}
	raw := (*unix.RawSockaddrInet4)(c.ptr1)
	raw.Family, raw.Addr = unix.AF_INET, cmp.Or(at.Addr(), netip.IPv4Unspecified()).As4()
	binary.BigEndian.PutUint16((*[2]byte)(unsafe.Pointer(&raw.Port))[:], at.Port())
}

func (s *socket) bind(c call) (int, unix.Errno) {
	m := s.machine
	if s.family == unix.AF_UNIX {
		s.path = unixPath(c.ptr1)
		at, err := m.kernel.resolve(c.process, unix.AT_FDCWD, s.path, noFollow)
		if err != 0 || at.inode != nil {
			return 0, cmp.Or(err, unix.EADDRINUSE)
		}
		n := m.kernel.newInode(unix.S_IFSOCK | 0o755)
		n.listener = s
		return m.kernel.create(c.process, at, n)
	}
	at := inetAddress(c.ptr1)
	switch ip := at.Addr(); {
	case ip != m.IP && !ip.IsLoopback() && !ip.IsUnspecified():
		return 0, unix.EADDRNOTAVAIL
	case at.Port() == 0:
		at = netip.AddrPortFrom(ip, m.ephemeralPort())
	case m.boundTo(at, s.kind) != nil:
		return 0, unix.EADDRINUSE
	}
	s.local, m.bound = at, append(m.bound, s)
	return 0, 0
}

func (m *Machine) ephemeralPort() uint16 {
	const first, count = 32768, 28232
	m.lastPort = (m.lastPort + 1) % count
	return first + m.lastPort
}

// boundTo returns the socket that receives packets for an address; nil if there is none.
func (m *Machine) boundTo(at netip.AddrPort, kind int) *socket {
	for _, s := range m.bound {
		ip := s.local.Addr()
		overlaps := ip == at.Addr() || ip.IsUnspecified() || at.Addr().IsUnspecified()
		if s.kind == kind && s.local.Port() == at.Port() && overlaps {
			return s
		}
	}
	return nil
}

func (s *socket) listen(call) (int, unix.Errno) {
	s.listening = true
	return 0, 0
}

func (s *socket) enqueue(accepted *socket) {
	s.backlog = append(s.backlog, accepted)
	s.readable.fire()
}

func (s *socket) accept(c call) (int, unix.Errno) {
	if len(s.backlog) == 0 {
		return 0, unix.EAGAIN
	}
	accepted := s.backlog[0]
	s.backlog = s.backlog[1:]
	accepted.putAddress(c, accepted.remote)
	return s.machine.kernel.open(c.process, accepted), 0
}

func (s *socket) connect(c call) (int, unix.Errno) {
	k := s.machine.kernel
	if s.kind != unix.SOCK_STREAM {
		return 0, unix.ENETUNREACH
	}
	if s.family == unix.AF_UNIX {
		at, err := k.resolve(c.process, unix.AT_FDCWD, unixPath(c.ptr1), followLink)
		if err != 0 || at.inode == nil {
			return 0, cmp.Or(err, unix.ENOENT)
		}
		l := at.inode.listener
		if l == nil || !l.listening || s.machine.unixRefused {
			return 0, unix.ECONNREFUSED
		}
		s.connected, s.target = true, l.machine
		l.enqueue(s.newPeer(l.machine))
		return 0, 0
	}
	s.remote = inetAddress(c.ptr1)
	source := s.machine.IP
	if ip := s.remote.Addr(); ip.IsLoopback() || ip.IsUnspecified() {
		source, s.target = netip.AddrFrom4([4]byte{127, 0, 0, 1}), s.machine
	} else if i := slices.IndexFunc(k.machines, func(m *Machine) bool { return m.IP == ip }); i >= 0 {
		s.target = k.machines[i]
	} else {
		return 0, unix.EHOSTUNREACH
	}
	s.local = netip.AddrPortFrom(source, s.machine.ephemeralPort())
	s.dialing = true
	s.send(segment{kind: syn})
	return 0, unix.EINPROGRESS
}

func (s *socket) getsockname(c call) (int, unix.Errno) {
	s.putAddress(c, s.local)
	return 0, 0
}

func (s *socket) getpeername(c call) (int, unix.Errno) {
	if !s.connected {
		return 0, unix.ENOTCONN
	}
	s.putAddress(c, s.remote)
	return 0, 0
}

func (s *socket) getsockopt(c call) (int, unix.Errno) {
	if c.int(1) != unix.SOL_SOCKET || c.int(2) != unix.SO_ERROR {
		return 0, unix.ENOPROTOOPT
	}
	*(*int32)(c.ptr1) = int32(s.err)
	return 0, 0
}

func (s *socket) setsockopt(c call) (int, unix.Errno) {
	if c.int(1) == unix.IPPROTO_TCP && c.int(2) == unix.TCP_USER_TIMEOUT {
		s.userTimeout = time.Duration(*(*int32)(c.ptr1)) * time.Millisecond
	}
	return 0, 0
}

func (s *socket) recvfrom(c call) (int, unix.Errno) {
	if c.int(3)&unix.MSG_PEEK != 0 && s.received.Len() > 0 {
		return copy(c.buffer(), s.received.Bytes()), 0
	}
	return s.read(c.buffer())
}

func (s *socket) read(p []byte) (int, unix.Errno) {
	switch {
	case s.received.Len() > 0:
		n, _ := s.received.Read(p) // the buffer is not empty
		s.peer.writable.fire()
		return n, 0
	case s.finReceived:
		return 0, 0
	}
	return 0, cmp.Or(s.err, unix.EAGAIN)
}

func (s *socket) write(p []byte) (int, unix.Errno) {
	switch {
	case s.err == unix.ETIMEDOUT:
		return 0, s.err
	case s.err != 0 || s.finSent || !s.connected:
		return 0, unix.EPIPE
	case !s.pipe && s.queuedBytes+s.peer.received.Len() >= socketBytes:
		return 0, unix.EAGAIN
	}
	s.send(segment{kind: data, payload: slices.Clone(p)})
	if s.family == unix.AF_INET && rand.Int64N(100) < s.machine.LinkTo(s.destination()).Breaks {
		s.breakLate()
	}
	return len(p), 0
}

func (s *socket) shutdown(c call) (int, unix.Errno) {
	if c.int(1) != unix.SHUT_RD && !s.finSent {
		s.finSent = true
		s.send(segment{kind: fin})
	}
	return 0, 0
}

func (s *socket) close() {
	m := s.machine
	s.closed, s.listening = true, false
	m.bound = slices.DeleteFunc(m.bound, func(other *socket) bool { return other == s })
	for _, accepted := range s.backlog {
		accepted.close()
	}
	switch {
	case s.peer == nil || s.err != 0:
		s.dropQueue()
	case m.poweredOff && s.family == unix.AF_INET:
		s.dropQueue()
		m.kernel.afterFunc(keepAliveTimeout, func() { s.send(segment{kind: rst}) })
	case s.received.Len() > 0 && s.family == unix.AF_INET:
		s.send(segment{kind: rst})
	case !s.finSent:
		s.send(segment{kind: fin})
	}
	s.backlog, s.received = nil, bytes.Buffer{}
}
