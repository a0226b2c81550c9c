package membership

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestParseSource(t *testing.T) {
	for _, c := range []struct {
		text string
		want source
		err  string
	}{
		{text: "db1:7400", want: source{text: "db1:7400"}},
		{text: "[::1]:7400", want: source{text: "[::1]:7400"}},
		{text: "dns:7400", want: source{text: "dns:7400"}}, // a host named dns
		{text: "srv:7400", want: source{text: "srv:7400"}},
		{text: "dns:db.example.org:7400", want: source{"dns:db.example.org:7400", "db.example.org", "7400"}},
		{
			text: "srv:_cairn._tcp.example.org",
			want: source{text: "srv:_cairn._tcp.example.org", name: "_cairn._tcp.example.org"},
		},
		{text: "dns:db.example.org", err: "use the form dns:NAME:PORT"},
		{text: "dns:db.example.org:0", err: "use the form dns:NAME:PORT"},
		{text: "dns::7400", err: "use the form dns:NAME:PORT"},
		{text: "dns:[::1]:7400", err: "is an address, not a name"},
		{text: "dns:10.0.0.1:7400", err: "is an address, not a name"},
		{text: "srv:", err: "is not a name of SRV records"},
		{text: "srv:_cairn._tcp.example.org:7400", err: "is not a name of SRV records"},
		{text: "nowhere", err: "must have the form HOST:PORT"},
	} {
		got, err := parseSource(c.text)
		switch {
		case c.err == "" && (err != nil || got != c.want):
			t.Errorf("%s: got %+v, error %v; want %+v", c.text, got, err, c.want)
		case c.err != "" && (err == nil || !strings.Contains(err.Error(), c.err)):
			t.Errorf("%s: got error %v, want one with %q", c.text, err, c.err)
		}
	}
}

func TestCheckSources(t *testing.T) {
	for _, c := range []struct {
		sources []string
		expect  int
		err     string
	}{
		{[]string{"dns:db:7400"}, 3, ""},
		{[]string{"dns:db:7400"}, 0, ""},
		{[]string{"a:1"}, 1, ""},
		{[]string{"a:1", "dns:db:7400"}, 1, "would create a separate cluster"},
		{[]string{"srv:_cairn._tcp.db"}, 1, "would create a separate cluster"},
		{[]string{"a:1"}, 3, "--join has only 1 addresses"},
		{[]string{"dns:db:7400"}, maxJoinAddresses + 1, "at most 64"},
		{slices.Repeat([]string{"dns:db:7400"}, maxJoinAddresses+1), 0, "at most 64"},
	} {
		err := errors.Join(CheckSources(c.sources, c.expect)...)
		if c.err == "" && err != nil || c.err != "" && (err == nil || !strings.Contains(err.Error(), c.err)) {
			t.Errorf("%d sources like %q, %d expected nodes: got error %v, want %q",
				len(c.sources), c.sources[0], c.expect, err, c.err)
		}
	}
}

// named sets the resolver and the --join of a machine.
func (m *machine) named(d *dnsServer, expect int, join ...string) {
	m.cfg = JoinConfig{Addresses: join, Expect: expect, Resolver: d.resolver(), LookupTimeout: 300 * time.Millisecond}
}

func port(address string) string {
	_, p, _ := net.SplitHostPort(address)
	return p
}

// srv returns an SRV record for a machine, and adds the address of its host.
func (d *dnsServer) srv(m *machine) *net.SRV {
	host, p, err := net.SplitHostPort(m.address)
	if err != nil {
		d.t.Fatal(err)
	}
	n, err := strconv.ParseUint(p, 10, 16)
	if err != nil {
		d.t.Fatal(err)
	}
	name := "node" + p + ".cairn.test."
	d.host(name, host)
	return &net.SRV{Target: name, Port: uint16(n)}
}

const serviceName = "_cairn._tcp.cairn.test."

// The node starts before the names of its peers exist, or while the DNS server fails.
func TestNodeJoinsWhenNamesAppear(t *testing.T) {
	for name, first := range map[string]mode{
		"no name": healthy, "no answer": silent, "truncated": cutOff, "malformed": malformed, "server failure": failing,
	} {
		for _, kind := range []string{"A", "AAAA", "SRV"} {
			t.Run(name+" "+kind, func(t *testing.T) {
				t.Parallel()
				w := newWorld(t)
				founder := w.cluster(1)[0]
				member := founder
				if kind == "AAAA" {
					member = w.startAt("[::1]:0", founder.address)
				}
				d := newDNS(t)
				queried := d.set(first)
				m := w.machines(1)[0]
				m.named(d, 0, "dns:db.cairn.test:"+port(member.address))
				if kind == "SRV" {
					m.named(d, 0, "srv:"+strings.TrimSuffix(serviceName, "."))
				}
				m.start()
				<-queried
				if kind == "SRV" {
					d.service(serviceName, d.srv(member))
				} else {
					host, _, _ := net.SplitHostPort(member.address)
					d.host("db.cairn.test.", host)
				}
				d.set(healthy)
				oneCluster(t, slices.Compact([]*machine{founder, member, m}))
			})
		}
	}
}

// startAt starts a node that listens at an address, and joins the cluster of the node at via. It skips the test if the
// address is not available.
func (w *world) startAt(listen, via string) *machine {
	l, err := net.Listen("tcp", listen)
	if err != nil {
		w.t.Skipf("SKIPPED: %s: %v", listen, err)
	}
	m := &machine{
		world:    w,
		address:  l.Addr().String(),
		store:    newMemStore(),
		listener: l,
		cfg:      JoinConfig{Addresses: []string{via}},
	}
	m.start()
	m.mustEnter()
	return m
}

func TestTruncatedAnswerIsRequestedOverTCP(t *testing.T) {
	w := newWorld(t)
	member := w.cluster(1)[0]
	d := newDNS(t)
	d.host("db.cairn.test.", "127.0.0.1")
	m := w.machines(1)[0]
	m.named(d, 0, "dns:db.cairn.test:"+port(member.address))
	tcp := d.truncate()
	m.start()
	<-tcp
	oneCluster(t, []*machine{member, m})
}

func TestNodeJoinsByAddressWithoutDNS(t *testing.T) {
	w := newWorld(t)
	member := w.cluster(1)[0]
	d := newDNS(t)
	queried := d.set(silent)
	m := w.machines(1)[0]
	m.named(d, 0, "dns:db.cairn.test:7400", member.address)
	m.start()
	<-queried
	oneCluster(t, []*machine{member, m})
}

// Each of five nodes that expect three gets different and changing parts of the names.
func TestInconsistentDNSFoundsOneCluster(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 1))
			ms := newWorld(t).machines(5)
			views := make([]*dnsServer, len(ms))
			records := make([][]*net.SRV, len(ms))
			for i, m := range ms {
				views[i] = newDNS(t)
				for _, other := range ms {
					records[i] = append(records[i], views[i].srv(other))
				}
				m.named(views[i], 3, "srv:"+serviceName)
			}
			show := func(i, n int) { // n random records to node i
				r.Shuffle(len(ms), func(a, b int) { records[i][a], records[i][b] = records[i][b], records[i][a] })
				views[i].service(serviceName, slices.Clone(records[i][:n])...)
			}
			for i, m := range ms {
				show(i, r.IntN(len(ms)))
				m.start()
			}
			for range 10 {
				i := r.IntN(len(ms))
				queried := views[i].set(mode(r.IntN(int(failing) + 1)))
				show(i, r.IntN(len(ms)+1))
				select {
				case <-queried:
				case <-ms[i].joiner.joined: // it sends no more queries
				}
			}
			for i := range ms {
				show(i, len(ms))
				views[i].set(healthy)
			}
			oneCluster(t, ms)
		})
	}
}

// One of the answers is probably outdated, so the node waits until they agree.
func TestNameOfTwoClusters(t *testing.T) {
	w := newWorld(t)
	ours, foreign := w.cluster(1)[0], w.cluster(1)[0]
	d := newDNS(t)
	d.service(serviceName, d.srv(ours), d.srv(foreign))
	m := w.machines(1)[0]
	m.named(d, 0, "srv:"+serviceName)
	e, err := NewJoiner(m.config(t))
	if err != nil {
		t.Fatal(err)
	}
	if waiting, err := e.round(t.Context()); err != nil || !strings.Contains(waiting.Reason, "nodes of two clusters") {
		t.Fatalf("got reason %q, error %v; want one with %q", waiting, err, "nodes of two clusters")
	}
	_, err = e.Init(t.Context())
	wantRefused(t, err, "nodes of two clusters")
	d.service(serviceName, d.srv(ours))
	m.start()
	oneCluster(t, []*machine{ours, m})
	// A member that restarts ignores a node of another cluster.
	m.stop()
	d.service(serviceName, d.srv(foreign), d.srv(ours))
	var found []string
	m.cfg.OnMemberFound = func(id *clusterpb.IdentityResponse) { found = append(found, id.Address) }
	m.start()
	if _, err := m.announce(); err != nil {
		t.Fatal(err)
	}
	if !slices.Contains(found, ours.address) || slices.Contains(found, foreign.address) {
		t.Errorf("found %v, want %s and not %s", found, ours.address, foreign.address)
	}
}

// The names of the other nodes may appear later.
func TestNameOfThisNodeOnly(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	d := newDNS(t)
	d.service(serviceName, d.srv(m))
	m.named(d, 3, "srv:"+serviceName)
	m.start()
	if waiting, err := m.joiner.round(t.Context()); err != nil ||
		!strings.Contains(waiting.Reason, "1 of 3 expected nodes") {
		t.Fatalf("got reason %q, error %v; want one with %q", waiting, err, "1 of 3 expected nodes")
	}
}

// While nothing changes, the reason to wait is the same in each round, so that it is logged once.
func TestReasonToWaitIsStable(t *testing.T) {
	var unknown []*net.SRV
	for i := range 9 {
		unknown = append(unknown, &net.SRV{Target: fmt.Sprintf("gone%d.cairn.test.", i), Port: 7400})
	}
	for name, change := range map[string]func(*dnsServer){
		"no name":        func(*dnsServer) {},
		"no answer":      func(d *dnsServer) { d.set(silent) },
		"malformed":      func(d *dnsServer) { d.set(malformed) },
		"server failure": func(d *dnsServer) { d.set(failing) },
		"unknown hosts":  func(d *dnsServer) { d.service(serviceName, unknown...) },
		"no node there": func(d *dnsServer) {
			d.host("db.cairn.test.", "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.5")
		},
		"no server": func(d *dnsServer) { d.udp.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newWorld(t).machines(1)[0]
			d := newDNS(t)
			m.named(d, 0, "dns:db.cairn.test:1", "srv:"+serviceName)
			change(d)
			if name != "no answer" && name != "malformed" {
				m.cfg.LookupTimeout = time.Minute // a slow machine must not change the reason
			}
			e, err := NewJoiner(m.config(t))
			if err != nil {
				t.Fatal(err)
			}
			var first string
			for round := range 4 {
				waiting, err := e.round(t.Context())
				if err != nil || !strings.Contains(waiting.Reason, "no response from") {
					t.Fatalf("round %d: got reason %q, error %v; want one with %q",
						round, waiting, err, "no response from")
				}
				if round == 0 {
					first = waiting.Reason
				} else if waiting.Reason != first {
					t.Fatalf("round %d: got reason\n%s\nwant, as in the first round,\n%s", round, waiting, first)
				}
			}
		})
	}
}

func (m *machine) config(t *testing.T) JoinConfig {
	cfg := m.cfg
	cfg.Store, cfg.Self = m.store, &metapb.NodeRecord{Address: m.address, Version: base.Release, Incarnation: 1}
	return cfg
}

// manyAnswers is a resolver that returns more addresses than a node probes, some of them twice.
type manyAnswers struct{}

func (manyAnswers) LookupNetIP(context.Context, string, string) (ips []netip.Addr, err error) {
	for i := range 500 {
		ip := netip.AddrFrom4([4]byte{10, 0, byte(i / 200), byte(i % 200)})
		ips = append(ips, ip, netip.AddrFrom16(ip.As16()))
	}
	return append(ips, netip.IPv4Unspecified()), nil
}

func (manyAnswers) LookupSRV(context.Context, string, string, string) (string, []*net.SRV, error) {
	records := slices.Repeat([]*net.SRV{{Target: "a.", Port: 7400}, {Target: ".", Port: 7400}, {Target: "b."}, nil},
		300)
	return "", records, &net.DNSError{Err: "some were malformed"}
}

func TestProbedAddressesAreLimited(t *testing.T) {
	m := newWorld(t).machines(1)[0]
	m.cfg = JoinConfig{
		Addresses: []string{"10.0.0.7:7400", "dns:db:7400", "srv:_cairn._tcp.db"},
		Resolver:  manyAnswers{},
	}
	e, err := NewJoiner(m.config(t))
	if err != nil {
		t.Fatal(err)
	}
	drawn := make(map[string]bool)
	for range 20 {
		places, silent := e.discover(t.Context())
		if len(places) != maxJoinAddresses || places[0] != (joinAddress{address: "10.0.0.7:7400"}) {
			t.Fatalf("got %d addresses, the first being %v; want %d, beginning with the one that was given",
				len(places), places[0], maxJoinAddresses)
		}
		if len(silent) != 1 || !strings.Contains(silent[0].Error(), "some were malformed") {
			t.Fatalf("got failures %v, want the one of the SRV lookup", silent)
		}
		now := make(map[string]bool)
		for _, p := range places {
			if now[p.address] {
				t.Fatalf("got %s twice", p.address)
			}
			if err := CheckAddress(p.address); err != nil {
				t.Fatal(err)
			}
			now[p.address], drawn[p.address] = true, true
		}
	}
	if len(drawn) < 200 {
		t.Errorf("got %d of 500 addresses in 20 rounds, want at least 200", len(drawn))
	}
}
