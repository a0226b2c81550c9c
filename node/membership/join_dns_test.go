package membership

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

// dnsServer is a DNS server on loopback, over UDP and TCP. Its behavior can change while it runs.
type dnsServer struct {
	t       *testing.T
	udp     net.PacketConn
	tcp     net.Listener
	mu      sync.Mutex
	hosts   map[string][]netip.Addr // by name, with the final dot
	records map[string][]*net.SRV   // likewise
	mode    mode
	queried map[mode]chan struct{} // closed by the first query in that mode
	overTCP chan struct{}          // closed by the next query over TCP, if set
	conns   []net.Conn             // of resolvers
	stopped bool
}

// mode is how the server answers.
type mode int

const (
	healthy   mode = iota
	silent         // no answers
	truncated      // truncated answers over UDP
	cutOff         // the same, and no answers over TCP
	malformed      // invalid messages with the right id
	failing        // SERVFAIL
)

func newDNS(t *testing.T) *dnsServer {
	d := &dnsServer{
		t:       t,
		hosts:   make(map[string][]netip.Addr),
		records: make(map[string][]*net.SRV),
		queried: make(map[mode]chan struct{}),
	}
	for d.udp == nil { // until a port is free for both
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		d.udp, err = net.ListenPacket("udp", l.Addr().String())
		if err != nil {
			d.udp = nil
			l.Close()
			continue
		}
		d.tcp = l
	}
	var wg sync.WaitGroup
	wg.Go(d.serveUDP)
	wg.Go(d.serveTCP)
	t.Cleanup(func() {
		d.udp.Close()
		d.tcp.Close()
		d.mu.Lock()
		d.stopped = true
		for _, c := range d.conns {
			c.Close()
		}
		d.mu.Unlock()
		wg.Wait()
	})
	return d
}

// resolver returns Go's resolver with this server. Its pending queries end when the server stops.
func (d *dnsServer) resolver() *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		var dialer net.Dialer
		c, err := dialer.DialContext(ctx, network, d.tcp.Addr().String())
		if err != nil {
			return nil, err
		}
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.stopped {
			c.Close()
			return nil, net.ErrClosed
		}
		d.conns = append(d.conns, c)
		return c, nil
	}}
}

func (d *dnsServer) host(name string, ips ...string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.hosts[name] = nil
	for _, ip := range ips {
		d.hosts[name] = append(d.hosts[name], netip.MustParseAddr(ip))
	}
}

func (d *dnsServer) service(name string, records ...*net.SRV) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.records[name] = records
}

// set changes the mode, and returns a channel that is closed by the first query after it.
func (d *dnsServer) set(m mode) (queried <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mode = m
	c := make(chan struct{})
	d.queried[m] = c
	return c
}

// truncate truncates the answers over UDP, and returns a channel that is closed by the next query over TCP.
func (d *dnsServer) truncate() <-chan struct{} {
	d.set(truncated)
	d.mu.Lock()
	defer d.mu.Unlock()
	c := make(chan struct{})
	d.overTCP = c
	return c
}

func (d *dnsServer) serveUDP() {
	buf := make([]byte, 4096)
	for {
		n, from, err := d.udp.ReadFrom(buf)
		if err != nil {
			return
		}
		if answer := d.answer(buf[:n], false); answer != nil {
			_, _ = d.udp.WriteTo(answer, from)
		}
	}
}

func (d *dnsServer) serveTCP() {
	for {
		c, err := d.tcp.Accept()
		if err != nil {
			return
		}
		d.oneTCP(c)
		c.Close()
	}
}

func (d *dnsServer) oneTCP(c net.Conn) {
	var size [2]byte
	if _, err := io.ReadFull(c, size[:]); err != nil {
		return
	}
	q := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(c, q); err != nil {
		return
	}
	if answer := d.answer(q, true); answer != nil {
		_, _ = c.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
	}
}

func (d *dnsServer) answer(question []byte, tcp bool) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	if c := d.queried[d.mode]; c != nil {
		close(c)
		d.queried[d.mode] = nil
	}
	if tcp && d.overTCP != nil {
		close(d.overTCP)
		d.overTCP = nil
	}
	var q dnsmessage.Message
	if err := q.Unpack(question); err != nil || len(q.Questions) != 1 {
		d.t.Errorf("invalid query: %v", err)
		return nil
	}
	m := dnsmessage.Message{
		Header: dnsmessage.Header{
			ID:                 q.ID,
			Response:           true,
			RecursionAvailable: true,
			RecursionDesired:   q.RecursionDesired,
		},
		Questions: q.Questions,
	}
	switch {
	case d.mode == silent, d.mode == cutOff && tcp:
		return nil
	case d.mode == truncated && !tcp, d.mode == cutOff:
		m.Truncated = true
	case d.mode == malformed:
		return append(binary.BigEndian.AppendUint16(nil, q.ID), 0x80, 0x00, 0xff, 0xff, 0xff, 0xff, 1, 2, 3)
	case d.mode == failing:
		m.RCode = dnsmessage.RCodeServerFailure
	default:
		d.fill(&m)
	}
	b, err := m.Pack()
	if err != nil {
		d.t.Errorf("cannot encode the answer: %v", err)
	}
	return b
}

func (d *dnsServer) fill(m *dnsmessage.Message) {
	q := m.Questions[0]
	name := strings.ToLower(q.Name.String())
	head := dnsmessage.ResourceHeader{Name: q.Name, Type: q.Type, Class: dnsmessage.ClassINET}
	put := func(body dnsmessage.ResourceBody) {
		m.Answers = append(m.Answers, dnsmessage.Resource{Header: head, Body: body})
	}
	if len(d.hosts[name])+len(d.records[name]) == 0 {
		m.RCode = dnsmessage.RCodeNameError
		return
	}
	for _, ip := range d.hosts[name] {
		switch {
		case q.Type == dnsmessage.TypeA && ip.Is4():
			put(&dnsmessage.AResource{A: ip.As4()})
		case q.Type == dnsmessage.TypeAAAA && ip.Is6():
			put(&dnsmessage.AAAAResource{AAAA: ip.As16()})
		}
	}
	for _, r := range d.records[name] {
		if q.Type == dnsmessage.TypeSRV {
			put(&dnsmessage.SRVResource{
				Priority: r.Priority,
				Weight:   r.Weight,
				Port:     r.Port,
				Target:   dnsmessage.MustNewName(r.Target),
			})
		}
	}
}
