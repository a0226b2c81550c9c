package virtual

import (
	"cmp"
	"encoding/binary"
	"math/rand/v2"
	"net/netip"
	"time"

	"golang.org/x/sys/unix"
)

// Link is one direction of the network between two machines. Its fields may be changed at any time. The zero value is
// a healthy link within a data center.
type Link struct {
	Cut            bool          // all packets are dropped silently
	Delay, Jitter  time.Duration // a packet takes Delay, plus up to Jitter
	Loss           int64         // percentage of lost packets
	BytesPerSecond int64         // 0 means no limit
	// Breaks is the percentage of writes after which the sender sees its connection break. The data still arrives, but
	// late, as it may behind a proxy.
	Breaks int64
	Port   PortRule

	busyUntil time.Time // time at which the backlog is sent
}

// PortRule disturbs only the connections with a certain port at either end, like a rule of a firewall.
type PortRule struct {
	Number  uint16
	Server  netip.Addr // if valid, the port must be on this machine, so that its outgoing connections still work
	Cut     bool
	Refuses bool          // with Cut: a request for a connection fails at once, as if no process were listening
	Delay   time.Duration // added to the delay of the link
}

// ruleFor returns the rule that applies to a connection on the link.
func (l *Link) ruleFor(s *socket) PortRule {
	matches := func(end netip.AddrPort) bool {
		return end.Port() == l.Port.Number && (!l.Port.Server.IsValid() || end.Addr() == l.Port.Server)
	}
	if matches(s.local) || matches(s.remote) {
		return l.Port
	}
	return PortRule{}
}

func (l *Link) drops(s *socket) bool { return l.Cut || l.ruleFor(s).Cut }

// LinkTo returns the link from m to another machine.
func (m *Machine) LinkTo(other *Machine) *Link {
	if m.links[other] == nil {
		m.links[other] = &Link{}
	}
	return m.links[other]
}

// The timers of TCP, with the defaults of Linux (RFC 6298, tcp(7)).
const (
	minDelay          = 50 * time.Microsecond
	minRetransmission = 200 * time.Millisecond
	synRetransmission = time.Second
	maxRetransmission = 2 * time.Minute
	giveUpTimeout     = 15 * time.Minute
	// keepAliveTimeout is the time after which an idle connection learns that its peer has forgotten it.
	keepAliveTimeout = 30 * time.Second
)

type segmentKind byte

const (
	data segmentKind = iota
	syn
	synAck
	fin
	rst
)

// segment is the data of one write, or a change of a connection's state.
type segment struct {
	kind    segmentKind
	payload []byte
	arrives time.Time
}

// sender delivers the segments of a socket in order. While a link is cut, it retransmits with an exponential backoff,
// so a connection may stay stalled for some time after its link is restored.
type sender struct {
	target      *Machine // the machine that was dialed; nil at the accepting end, which knows its peer
	queue       []segment
	queuedBytes int
	timer       *time.Timer
	userTimeout time.Duration // TCP_USER_TIMEOUT

	deliversLate   bool          // the connection has broken, but the queue is still delivered
	unacknowledged bool          // a segment has arrived, but its acknowledgement was dropped
	blockedSince   time.Time     // when the first segment of the queue was first dropped
	backoff        time.Duration // retransmission interval; 0 unless the first segment is being retransmitted
}

func (s *socket) destination() *Machine {
	if s.peer != nil {
		return s.peer.machine
	}
	return s.target
}

func (s *socket) send(seg segment) {
	k, now := s.machine.kernel, time.Now()
	if s.family == unix.AF_UNIX {
		s.peer.receive(seg)
		return
	}
	var header [10]byte
	binary.BigEndian.PutUint64(header[:], uint64(now.UnixNano()))
	binary.BigEndian.PutUint16(header[8:], s.local.Port())
	_, _ = k.hash.Write(header[:]) // never fails
	_, _ = k.hash.Write(seg.payload)

	l := s.machine.LinkTo(s.destination())
	if l.BytesPerSecond > 0 {
		if l.busyUntil.Before(now) {
			l.busyUntil = now
		}
		l.busyUntil = l.busyUntil.Add(time.Duration(int64(len(seg.payload)) * int64(time.Second) / l.BytesPerSecond))
		now = l.busyUntil
	}
	s.machine.SentSegments++
	s.machine.SentBytes += len(seg.payload)
	delay := minDelay + l.Delay + l.ruleFor(s).Delay + rand.N(l.Jitter+k.timing.jitter)
	for backoff := minRetransmission; l.Loss > 0 && backoff < maxRetransmission &&
		rand.Int64N(100) < l.Loss; backoff *= 2 {
		delay += backoff
	}
	seg.arrives = now.Add(delay)
	s.queue, s.queuedBytes = append(s.queue, seg), s.queuedBytes+len(seg.payload)
	if s.timer == nil {
		s.timer = k.afterFunc(time.Until(seg.arrives), s.deliver)
	} else if len(s.queue) == 1 {
		s.timer.Reset(time.Until(seg.arrives))
	}
}

// deliver passes the segments that are due to the peer, unless the network drops them.
func (s *socket) deliver() {
	for len(s.queue) > 0 {
		seg, from, to := s.queue[0], s.machine, s.destination()
		if wait := time.Until(seg.arrives); wait > 0 {
			s.timer.Reset(wait)
			return
		}
		if seg.kind == syn && (from.LinkTo(to).ruleFor(s).Refuses || to.LinkTo(from).ruleFor(s).Refuses) {
			s.fail(unix.ECONNREFUSED)
			return
		}
		ackDropped := to.LinkTo(from).drops(s)
		if from.LinkTo(to).drops(s) || from.poweredOff || to.poweredOff ||
			ackDropped && (s.unacknowledged || seg.kind == syn) {
			s.retransmit(seg)
			return
		}
		s.unacknowledged, s.backoff = ackDropped, 0
		s.queue, s.queuedBytes = s.queue[1:], s.queuedBytes-len(seg.payload)
		if seg.kind == syn {
			s.handshake()
		} else {
			s.peer.receive(seg)
		}
	}
}

func (s *socket) retransmit(seg segment) {
	switch {
	case s.backoff > 0:
		s.backoff = min(2*s.backoff, maxRetransmission)
	case seg.kind == syn:
		s.backoff, s.blockedSince = synRetransmission, time.Now()
	default:
		s.backoff, s.blockedSince = minRetransmission+2*s.machine.LinkTo(s.destination()).Delay, time.Now()
	}
	left := cmp.Or(s.userTimeout, giveUpTimeout) - time.Since(s.blockedSince)
	if left <= 0 {
		s.deliversLate = false
		s.abandon(unix.ETIMEDOUT)
		return
	}
	s.timer.Reset(min(s.backoff, left))
}

// handshake answers a request for a connection.
func (s *socket) handshake() {
	peer := s.newPeer(s.target)
	if l := s.target.boundTo(s.remote, unix.SOCK_STREAM); l != nil && l.listening {
		l.enqueue(peer)
		peer.send(segment{kind: synAck})
		return
	}
	peer.closed = true
	peer.send(segment{kind: rst})
}

func (s *socket) receive(seg segment) {
	switch {
	case seg.kind == rst && s.connected:
		s.fail(unix.ECONNRESET)
	case seg.kind == rst:
		s.fail(unix.ECONNREFUSED)
	case s.closed || s.err != 0:
		s.peer.writable.fire()
		if seg.kind != fin {
			s.send(segment{kind: rst})
		}
	case seg.kind == synAck:
		s.connected = true
		s.writable.fire()
	default:
		s.received.Write(seg.payload)
		s.finReceived = seg.kind == fin
		s.readable.fire()
	}
}

func (s *socket) fail(err unix.Errno) {
	s.err = cmp.Or(s.err, err)
	s.dropQueue()
	s.wake()
}

// abandon ends a connection without telling the peer. The peer notices when it sends a segment or a keep-alive probe.
func (s *socket) abandon(err unix.Errno) {
	s.fail(err)
	if s.connected {
		s.machine.kernel.afterFunc(keepAliveTimeout, func() { s.send(segment{kind: rst}) })
	}
}

func (s *socket) dropQueue() {
	if !s.deliversLate {
		s.queue, s.queuedBytes = nil, 0
	}
}

// breakLate breaks the connection for this end at once. The peer gets the last segment late, and a reset after that.
func (s *socket) breakLate() {
	last := &s.queue[len(s.queue)-1]
	last.arrives = last.arrives.Add(rand.N(10 * time.Millisecond << rand.IntN(10)))
	s.queue, s.deliversLate = append(s.queue, segment{kind: rst, arrives: last.arrives.Add(time.Second)}), true
	s.fail(unix.ECONNRESET)
}
