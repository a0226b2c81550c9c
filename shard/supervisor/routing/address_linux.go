package routing

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const lifetimeSeconds = int(lifetime / time.Second)

// binding is a virtual address together with the interface to which it belongs. Sending ARP or neighbour discovery
// packets would need CAP_NET_RAW, so its methods make the kernel send them.
type binding struct {
	address netip.Addr
	link    netlink.Link
	mask    net.IPMask // of the interface's subnet
}

// CheckAddress returns the reason why this machine's network could not hold or announce an address. It sends nothing.
func CheckAddress(address netip.Addr) error {
	b, err := locate(address)
	if err != nil || address.Is4() {
		return err
	}
	return b.checkAdvertising()
}

// checkAdvertising verifies that the kernel advertises a new IPv6 address, and does so at once. The detection of
// duplicates would take longer than the address lives.
func (b *binding) checkAdvertising() error {
	const dir = "net/ipv6/conf"
	isOn := func(link, name string) bool {
		value, err := os.ReadFile(filepath.Join("/proc/sys", dir, link, name))
		return err == nil && string(value) != "0\n"
	}
	link := b.link.Attrs().Name
	var changes []string
	if !isOn("all", "ndisc_notify") && !isOn(link, "ndisc_notify") {
		changes = append(changes, filepath.Join(dir, link, "ndisc_notify=1"))
	}
	for _, scope := range []string{"all", link} {
		if isOn(scope, "accept_dad") {
			changes = append(changes, filepath.Join(dir, scope, "accept_dad=0"))
		}
	}
	if len(changes) > 0 {
		return fmt.Errorf("the kernel does not tell neighbours about it: run sysctl -w %s, and add that setting to "+
			"a file in /etc/sysctl.d", strings.Join(changes, " "))
	}
	return nil
}

// locate finds the interface with the smallest subnet that contains the address.
func locate(address netip.Addr) (*binding, error) {
	b := &binding{address: address}
	all, err := netlink.AddrList(nil /* all interfaces */, b.family())
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) { // a renewal interrupts the listing
		return nil, err
	}
	index := 0
	for _, a := range all {
		switch {
		case a.ValidLft >= 0 && a.ValidLft <= lifetimeSeconds: // a virtual address
		case a.IP.Equal(b.ip()): // a lifetime would take it away from whatever uses it
			return nil, errors.New("this machine has it as an ordinary address: remove it, or choose another address")
		case a.Contains(b.ip()) && bytes.Compare(a.Mask, b.mask) > 0:
			index, b.mask = a.LinkIndex, a.Mask
		}
	}
	if index == 0 {
		return nil, errors.New("no interface is in its subnet: choose a free address in a subnet of all machines")
	}
	b.link, err = netlink.LinkByIndex(index)
	return b, err
}

func (b *binding) ip() net.IP { return b.address.AsSlice() }

func (b *binding) family() int {
	if b.address.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// entry returns the address in a form that the kernel does not choose as the source of outgoing connections, which
// would break when it moves: a secondary address in IPv4, and a deprecated one in IPv6.
func (b *binding) entry() *netlink.Addr {
	a := &netlink.Addr{IPNet: &net.IPNet{IP: b.ip(), Mask: b.mask}, ValidLft: lifetimeSeconds}
	if b.address.Is4() {
		a.PreferedLft = lifetimeSeconds
	} else {
		a.IPNet = netlink.NewIPNet(b.ip())
		a.Flags = unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE
	}
	return a
}

// add adds the address, or restarts its lifetime. It announces nothing.
func (b *binding) add() error { return netlink.AddrReplace(b.link, b.entry()) }

func (b *binding) remove() error {
	if err := netlink.AddrDel(b.link, b.entry()); !errors.Is(err, unix.EADDRNOTAVAIL) {
		return err
	}
	return nil
}

// announce updates the caches of all neighbours. The machine must have the address.
func (b *binding) announce() error {
	if b.address.Is6() {
		if err := b.checkAdvertising(); err != nil {
			return err
		}
		// The kernel sends an unsolicited advertisement only for a new address that lacks the flag NODAD.
		advertised := b.entry()
		advertised.Flags &^= unix.IFA_F_NODAD
		return errors.Join(b.remove(), netlink.AddrReplace(b.link, advertised))
	}
	// A gratuitous ARP is a request whose sender is its target. As the sender of a request, the kernel chooses the
	// first primary address whose subnet contains the target, and it sorts addresses with the scope "link" first.
	sender := b.entry()
	sender.IPNet = netlink.NewIPNet(b.ip())
	sender.Scope = unix.RT_SCOPE_LINK
	if err := netlink.AddrReplace(b.link, sender); err != nil {
		return err
	}
	return errors.Join(b.solicit(), b.forget(), netlink.AddrDel(b.link, sender))
}

// probe returns the hardware address of another host that answers on the address, or nil.
func (b *binding) probe() (other net.HardwareAddr, err error) {
	for i := 0; i < probeRequests && other == nil; i++ {
		if err := b.solicit(); err != nil {
			return nil, fmt.Errorf("probe the network: %w", err)
		}
		<-time.After(probeWait)
		if other, err = b.cached(b.address); err != nil {
			return nil, err
		} else if bytes.Equal(other, b.link.Attrs().HardwareAddr) { // some switches answer for the last known holder
			other = nil
		}
	}
	return other, b.forget()
}

// probeWhileHeld is like probe, on a machine that has the address. IPv6 discards answers about a local address, so that
// address is removed for the time of the probe, and returns only if there is no answer.
func (b *binding) probeWhileHeld() (net.HardwareAddr, error) {
	if b.address.Is4() {
		return b.probe()
	}
	if err := b.remove(); err != nil {
		return nil, err
	}
	if other, err := b.probe(); other != nil || err != nil {
		return other, err
	}
	return nil, b.add()
}

// isNeighbour reports whether one of the hosts is known to have the given hardware address.
func (b *binding) isNeighbour(hardware net.HardwareAddr, hosts []netip.Addr) bool {
	return slices.ContainsFunc(hosts, func(host netip.Addr) bool {
		known, err := b.cached(host)
		return err == nil && bytes.Equal(known, hardware)
	})
}

// solicit makes the kernel ask all neighbours for the address.
func (b *binding) solicit() error {
	request := &netlink.Neigh{LinkIndex: b.link.Attrs().Index, IP: b.ip(), Flags: netlink.NTF_USE}
	return errors.Join(b.forget(), netlink.NeighSet(request))
}

// forget deletes the address from this machine's cache of neighbours.
func (b *binding) forget() error {
	err := netlink.NeighDel(&netlink.Neigh{LinkIndex: b.link.Attrs().Index, IP: b.ip()})
	if errors.Is(err, unix.ENOENT) {
		return nil
	}
	return err
}

// cached returns the hardware address of a host from the cache of neighbours, or nil.
func (b *binding) cached(host netip.Addr) (net.HardwareAddr, error) {
	all, err := netlink.NeighList(b.link.Attrs().Index, netlink.FAMILY_ALL)
	for _, n := range all {
		if n.IP.Equal(host.AsSlice()) && len(n.HardwareAddr) > 0 && n.State != netlink.NUD_NOARP {
			return n.HardwareAddr, nil
		}
	}
	return nil, err
}
