package routing

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// pair is two hosts on one link. Each is a network namespace, and the test's thread moves between them.
type pair struct {
	*testing.T
	address     netip.Addr
	left, right *host
}

type host struct {
	*pair
	holder    *addressHolder
	namespace netns.NsHandle
	link      netlink.Link
	own       netip.Addr
	leased    bool
	patience  time.Duration
	peers     []netip.Addr
}

// runPair runs a test for IPv4 and for IPv6.
func runPair(t *testing.T, test func(*pair)) {
	t.Parallel()
	for name, subnet := range map[string]string{"IPv4": "192.0.2.%d/24", "IPv6": "2001:db8::%d/64"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runtime.LockOSThread() // the thread ends with the test
			prefix := func(n int) netip.Prefix { return netip.MustParsePrefix(fmt.Sprintf(subnet, n)) }
			p := &pair{T: t, address: prefix(100).Addr()}
			p.left, p.right = p.newHost(), p.newHost()
			cable := netlink.NewVeth(netlink.NewLinkAttrs())
			cable.Name, cable.PeerName, cable.PeerNamespace = "eth0", "eth0", netlink.NsFd(p.left.namespace)
			p.must(netlink.LinkAdd(cable))
			p.left.configure(prefix(1))
			p.right.configure(prefix(2))
			p.await("the link", func() bool { return p.left.reaches(p.right.own) && p.right.reaches(p.left.own) })
			test(p)
		})
	}
}

func (p *pair) newHost() *host {
	namespace, err := netns.New()
	if errors.Is(err, unix.EPERM) || CheckCapability() != nil {
		p.Skip("SKIPPED: a network namespace needs root")
	}
	p.must(err)
	p.Cleanup(func() { p.must(namespace.Close()) })
	h := &host{pair: p, namespace: namespace}
	h.holder = newAddressHolder(holderConfig{
		Address:  p.address,
		HasLease: func() bool { return h.leased },
		Patience: func() time.Duration { return h.patience },
		Peers:    func() []netip.Addr { return h.peers },
		Logger:   slog.New(slog.NewTextHandler(p.Output(), nil)),
	})
	return h
}

func (p *pair) must(err error) {
	p.Helper()
	if err != nil {
		p.Fatal(err)
	}
}

func (p *pair) await(what string, done func() bool) {
	p.Helper()
	for start := time.Now(); !done(); <-time.After(10 * time.Millisecond) {
		if time.Since(start) > 20*time.Second {
			p.Fatal("timed out waiting for", what)
		}
	}
}

func (h *host) enter() { h.must(netns.Set(h.namespace)) }

func (h *host) configure(own netip.Prefix) {
	h.enter()
	link, err := netlink.LinkByName("eth0")
	h.must(err)
	h.link, h.own = link, own.Addr()
	address, err := netlink.ParseAddr(own.String())
	h.must(err)
	address.Flags = unix.IFA_F_NODAD
	h.setIPv6("accept_dad", "0")
	h.setIPv6("ndisc_notify", "1")
	h.must(errors.Join(netlink.AddrAdd(link, address), netlink.LinkSetUp(link)))
}

func (h *host) setIPv6(name, value string) {
	h.enter()
	h.must(os.WriteFile("/proc/sys/net/ipv6/conf/eth0/"+name, []byte(value), 0))
}

// reaches reports whether a host refuses a connection at the address.
func (h *host) reaches(address netip.Addr) bool {
	h.enter()
	_, err := net.DialTimeout("tcp", netip.AddrPortFrom(address, 1).String(), time.Second)
	return errors.Is(err, unix.ECONNREFUSED)
}

func (h *host) step() error {
	h.enter()
	return h.holder.Step()
}

// take gives the host the lease, and returns when it answers on the address.
func (h *host) take() {
	h.Helper()
	h.leased = true
	h.await("the address", func() bool { return h.step() == nil && h.has() })
}

func (h *host) has() bool {
	h.enter()
	l, err := net.Listen("tcp", netip.AddrPortFrom(h.address, 0).String())
	return err == nil && l.Close() == nil
}

func TestKernelRemovesAddressThatIsNotRenewed(t *testing.T) {
	runPair(t, func(p *pair) {
		p.left.take()
		start := time.Now()
		p.await("the expiry", func() bool { return !p.left.has() })
		p.Log("expired after", time.Since(start))
		p.left.take()
	})
}

func TestNeighbourLearnsWithoutAsking(t *testing.T) {
	runPair(t, func(p *pair) {
		p.left.leased = true
		for range 2 { // the second round stands for a late answer of the former holder
			p.right.enter()
			p.must(netlink.NeighSet(&netlink.Neigh{
				LinkIndex:    p.right.link.Attrs().Index,
				IP:           p.address.AsSlice(),
				HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1},
				State:        netlink.NUD_STALE,
			}))
			p.await("the announcement", func() bool {
				p.must(p.left.step())
				p.right.enter()
				got, err := (&binding{link: p.right.link}).cached(p.address)
				return err == nil && got.String() == p.left.link.Attrs().HardwareAddr.String()
			})
		}
	})
}

func TestAddressOfAnotherHostIsLeftAlone(t *testing.T) {
	runPair(t, func(p *pair) {
		p.right.enter()
		ordinary := &netlink.Addr{IPNet: netlink.NewIPNet(p.address.AsSlice()), Flags: unix.IFA_F_NODAD}
		p.must(netlink.AddrAdd(p.right.link, ordinary))
		p.await("the other host", func() bool { return p.left.reaches(p.address) })
		p.left.leased, p.right.leased = true, true
		p.wantError(p.right.step(), "ordinary address")
		for range 2 * silentProbesAfterConflict {
			p.wantError(p.left.step(), p.right.link.Attrs().HardwareAddr.String())
		}
		if p.left.has() {
			p.Fatal("the holder has taken the address of another host")
		}
		p.right.enter()
		p.must(netlink.AddrDel(p.right.link, ordinary))
		p.left.take()
	})
}

func TestLapseKeepsAddressUntilSuccessorTakesIt(t *testing.T) {
	runPair(t, func(p *pair) {
		p.left.take()
		p.left.leased, p.left.patience = false, time.Hour
		start := time.Now()
		p.await("two lifetimes with the address", func() bool {
			return p.left.step() == nil && time.Since(start) > 2*lifetime && p.left.has()
		})
		p.right.leased, p.right.peers = true, []netip.Addr{p.left.own}
		p.must(p.right.step()) // it does not wait for its peer
		p.await("the former holder to yield", func() bool {
			return errors.Join(p.right.step(), p.left.step()) == nil && p.left.holder.holding == nil && !p.left.has()
		})
	})
}

func TestReleaseResetsOnlyConnectionsToAddress(t *testing.T) {
	runPair(t, func(p *pair) {
		p.left.take()
		connect := func(from, to *host, address netip.Addr) (client, server net.Conn) {
			to.enter()
			l, err := net.Listen("tcp", netip.AddrPortFrom(address, 0).String())
			p.must(err)
			defer l.Close()
			from.enter()
			client, err = (&net.Dialer{KeepAlive: -1}).Dial("tcp", l.Addr().String())
			p.must(err)
			server, err = l.Accept()
			p.must(errors.Join(err, client.SetDeadline(time.Now().Add(10*time.Second))))
			p.Cleanup(func() { p.must(errors.Join(client.Close(), server.Close())) })
			return client, server
		}
		waiting, _ := connect(p.right, p.left, p.address)
		outgoing, _ := connect(p.left, p.right, p.right.own)
		p.left.leased = false
		p.must(p.left.step())
		if p.left.has() {
			p.Error("the address has outlasted the lease and the patience")
		}
		_, err := waiting.Read(make([]byte, 1))
		p.wantError(err, "connection reset")
		_, err = outgoing.Write([]byte{0})
		p.must(err)
	})
}

func TestCheckNamesWhatIsMissing(t *testing.T) {
	runPair(t, func(p *pair) {
		p.must(CheckAddress(p.address))
		p.wantError(CheckAddress(netip.MustParseAddr("203.0.113.1")), "no interface")
		p.left.setIPv6("ndisc_notify", "0")
		if p.address.Is6() {
			p.wantError(CheckAddress(p.address), "sysctl -w net/ipv6/conf/eth0/ndisc_notify=1")
			p.left.setIPv6("accept_dad", "1")
			p.left.leased = true
			p.wantError(p.left.step(), "eth0/accept_dad=0")
			if !p.left.has() {
				p.Error("the holder lacks the address, want it to serve the clients that ask for it")
			}
		}
	})
}

func (p *pair) wantError(err error, want string) {
	p.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		p.Fatalf("got the error %v, want %q in it", err, want)
	}
}
