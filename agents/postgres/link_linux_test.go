//go:build servers

package postgres_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/rig"
)

// separateSites moves some machines into a network namespace, behind a link with the given round trip. The other
// machines and the test stay in front of it. The test forwards the link's packets, because not every kernel has netem.
// While the result is true, the link drops them.
func (c *cluster) separateSites(far []*machine, roundTrip time.Duration) (cut *atomic.Bool) {
	if os.Geteuid() != 0 {
		c.Skip("SKIPPED: a network namespace needs root")
	}
	ip := func(format string, args ...any) {
		_, err := rig.Output(exec.Command("ip", strings.Fields(fmt.Sprintf(format, args...))...))
		c.Must(err)
	}
	name := fmt.Sprint("site", os.Getpid())
	ip("netns add %s", name)
	c.Cleanup(func() { ip("netns delete %s", name) })
	nearEnd, farEnd := c.openTunnel(name+"n"), c.openTunnel(name+"f")
	ip("link set %sn mtu 65000 up", name)
	ip("link set %sf netns %[1]s mtu 65000 up", name)
	ip("-n %s link set lo up", name)
	for i, m := range c.machines {
		m.IP = fmt.Sprintf("198.19.%d.%d", os.Getpid()%256, i+1) // reserved for tests by RFC 2544
		m.config["listen"], m.config["pg_hba"] = m.IP+":6432", []string{"host all all samenet trust"}
		m.Flags = append(m.Flags, "--insecure")
		if slices.Contains(far, m) {
			m.Network = "/run/netns/" + name
			ip("-n %s address add %s/24 dev %[1]sf", name, m.IP)
		} else {
			ip("address add %s/24 dev %sn", m.IP, name)
		}
	}
	cut = new(atomic.Bool)
	go delayPackets(nearEnd, farEnd, roundTrip/2, cut)
	go delayPackets(farEnd, nearEnd, roundTrip/2, cut)
	return cut
}

// openTunnel creates a network interface, and returns the file with its packets.
func (c *cluster) openTunnel(name string) *os.File {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	c.Must(err)
	req, err := unix.NewIfreq(name)
	c.Must(err)
	req.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	c.Must(unix.IoctlIfreq(fd, unix.TUNSETIFF, req))
	f := os.NewFile(uintptr(fd), name)
	c.Cleanup(func() { _ = f.Close() })
	return f
}

// delayPackets forwards packets in their order, until from is closed.
func delayPackets(to, from *os.File, delay time.Duration, cut *atomic.Bool) {
	type packet struct {
		data []byte
		due  <-chan time.Time
	}
	inFlight := make(chan packet, 4096)
	defer close(inFlight)
	go func() {
		for p := range inFlight {
			<-p.due
			if !cut.Load() {
				_, _ = to.Write(p.data) // on an error the packet is lost
			}
		}
	}()
	buffer := make([]byte, 1<<16)
	for n, err := from.Read(buffer); err == nil; n, err = from.Read(buffer) {
		inFlight <- packet{bytes.Clone(buffer[:n]), time.After(delay)}
	}
}
