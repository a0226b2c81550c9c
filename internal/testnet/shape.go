package testnet

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// LinkRule describes one direction of a link. The zero value is a healthy link.
type LinkRule struct {
	Delay, Jitter   time.Duration // the delay of a packet is Delay plus up to Jitter
	Loss, Duplicate int64         // percentages of packets that are lost and that are duplicated
	BytesPerSecond  int64         // 0 means no limit
}

// shaper forwards the packets of shaped links, with delay, loss and a bandwidth limit. It is attached to the bridge
// through a tap interface. To divert a link, the sender's neighbor table maps the receiver's IP address to the shaper's
// MAC address.
type shaper struct {
	file         *os.File
	macAddresses map[int]net.HardwareAddr // by machine

	mu        sync.Mutex
	rand      *base.Rand
	rules     map[[2]int]LinkRule
	busyUntil map[[2]int]time.Time // time at which the backlog of a link is sent
	queued    int
}

const (
	shaperAddress = "02:00:00:00:00:f0"
	// maxQueued is the maximum number of waiting packets. More packets are dropped, as by a router.
	maxQueued = 20_000
	// maxBacklog limits the time that a packet waits for bandwidth.
	maxBacklog = 2 * time.Second
	etherIPv4  = 0x0800
)

// CheckShape returns an error if Shape cannot work, because this process cannot create a tap interface.
func CheckShape() error {
	f, err := openTap("testtap" + fmt.Sprint(os.Getpid()%10000))
	if err != nil {
		return err
	}
	return f.Close()
}

// Shape sends the packets from one machine to another through the shaper.
func (n *Network) Shape(from, to int, rule LinkRule) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.shaper == nil {
		s, err := n.newShaper()
		if err != nil {
			return err
		}
		n.shaper = s
	}
	n.shaper.set([2]int{from, to}, &rule)
	n.shapes[[2]int{from, to}] = true
	if n.cuts[[2]int{from, to}] {
		return nil // the rule takes effect when Mend ends the cut
	}
	return runIP(n.restoreCommand(from, to))
}

// Unshape undoes Shape. A link that is also cut stays cut.
func (n *Network) Unshape(from, to int) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.shapes[[2]int{from, to}] {
		return nil
	}
	delete(n.shapes, [2]int{from, to})
	if n.cuts[[2]int{from, to}] {
		return nil
	}
	// Delayed packets still arrive. TCP ignores them as duplicates.
	return runIP(n.restoreCommand(from, to))
}

func (n *Network) newShaper() (*shaper, error) {
	s := &shaper{
		macAddresses: map[int]net.HardwareAddr{},
		rules:        map[[2]int]LinkRule{},
		busyUntil:    map[[2]int]time.Time{},
		rand:         base.NewRand(uint64(os.Getpid())),
	}
	for i := range n.size {
		out, err := output("ip", "-n", n.Name(i), "-o", "link", "show", "eth0")
		if err != nil {
			return nil, err
		}
		_, rest, _ := strings.Cut(out, "link/ether ")
		mac, err := net.ParseMAC(strings.Fields(rest + " -")[0])
		if err != nil {
			return nil, fmt.Errorf("the address of %s: %w", n.Name(i), err)
		}
		s.macAddresses[i] = mac
	}
	var err error
	s.file, err = openTap(n.Bridge() + "t")
	if err != nil {
		return nil, err
	}
	if err := runIP("link set "+n.Bridge()+"t master "+n.Bridge(), "link set "+n.Bridge()+"t up"); err != nil {
		return nil, errors.Join(err, s.file.Close())
	}
	go s.run()
	return s, nil
}

func (s *shaper) set(link [2]int, rule *LinkRule) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rules[link] = *rule
}

func (s *shaper) close() error { return s.file.Close() }

// run handles packets until the tap is closed.
func (s *shaper) run() {
	buf := make([]byte, 1<<16)
	for {
		n, err := s.file.Read(buf)
		if err != nil {
			return
		}
		s.forward(buf[:n])
	}
}

// forward forwards a packet if it is addressed to the shaper and comes from a machine.
func (s *shaper) forward(p []byte) {
	const headerBytes = 14 + 20 // Ethernet and IPv4
	if len(p) < headerBytes || net.HardwareAddr(p[:6]).String() != shaperAddress ||
		binary.BigEndian.Uint16(p[12:]) != etherIPv4 {
		return
	}
	link := [2]int{int(p[29]) - 1, int(p[33]) - 1} // the last byte of each IP address is the machine's index + 1
	to, ok := s.macAddresses[link[1]]
	if !ok {
		return
	}
	s.mu.Lock()
	rule := s.rules[link]
	copies := 1
	switch {
	case s.queued >= maxQueued, s.rand.Int63n(100) < rule.Loss:
		copies = 0
	case s.rand.Int63n(100) < rule.Duplicate:
		copies = 2
	}
	wait := rule.Delay + time.Duration(s.rand.Int63n(int64(rule.Jitter)+1))
	if rule.BytesPerSecond > 0 && copies > 0 {
		now := time.Now()
		at := s.busyUntil[link]
		if at.Before(now) {
			at = now
		}
		at = at.Add(time.Duration(len(p)) * time.Second / time.Duration(rule.BytesPerSecond))
		if at.Sub(now) > maxBacklog {
			copies = 0
		} else {
			s.busyUntil[link] = at
			wait += at.Sub(now)
		}
	}
	s.queued += copies
	s.mu.Unlock()
	if copies == 0 {
		return
	}
	out := append([]byte{}, p...)
	copy(out, to)
	from, err := net.ParseMAC(shaperAddress)
	if err != nil {
		panic(err) // the constant is valid
	}
	copy(out[6:], from)
	for range copies {
		time.AfterFunc(wait, func() {
			_, _ = s.file.Write(out) // on an error the packet is lost
			s.mu.Lock()
			s.queued--
			s.mu.Unlock()
		})
	}
}
