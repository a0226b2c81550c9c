package conf

import (
	"cmp"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// ClientURL returns the URL with which applications reach the primary of a shard, also after a failover. It has
// placeholders for the user and the database.
//
// The URL never uses a host name from Settings.Names, because such a name may lead to a standby or to another port.
func (c *Config) ClientURL(s *Settings, id shard.ID, members []shard.Member) string {
	p := pgurl.Primary{User: "USER", Database: "DATABASE"}
	if s.TLS >= TLSVerify { // with TLSServe, another server may still lack its certificate
		p.RootsFile = cmp.Or(c.ServerCAFile, c.Group+"-ca.crt")
	}
	for _, m := range members {
		if host, port, err := supervisor.Address(m.Endpoint, id); err == nil && !m.Observer {
			p.Endpoints = append(p.Endpoints, net.JoinHostPort(host, strconv.Itoa(port)))
		}
	}
	slices.Sort(p.Endpoints)
	_, port, _ := supervisor.Address(c.Listen, id) // the server listens there
	for _, ip := range c.VirtualIPs[id] {
		if p.RootsFile == "" || s.certifies(ip) {
			p.VirtualAddress = net.JoinHostPort(ip.String(), strconv.Itoa(port))
			break
		}
	}
	return p.URL()
}

// certifies reports whether the servers' certificates are known to be valid for a virtual address.
func (s *Settings) certifies(ip netip.Addr) bool {
	return !s.HasOwnCertificate() && slices.ContainsFunc(s.Names, func(name string) bool {
		parsed, err := netip.ParseAddr(name)
		return err == nil && parsed == ip
	})
}
