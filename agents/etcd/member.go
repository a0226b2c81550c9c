package etcd

import (
	"fmt"
	"hash/fnv"
	"math"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// This file maps Cairn's members to those of etcd, which chooses its own IDs.
//
// A member's name has its Identity. But etcd learns that name only after the member has caught up, and knows nothing
// but the peer URL until then. So that URL has the name too, as its user: http://member-4-of-77@10.0.0.1:2380. A
// joining etcd takes the ID that is listed for its URL, so it never takes that of an earlier member at its address.

const nameFormat = "member-%d-of-%d"

// membership is what the agent stores about the local member of a shard.
type membership struct {
	shard.Identity
	// Mode is how the member gets its log. It matters only while EtcdID is 0.
	Mode          shard.StartMode
	Voters, Peers []shard.Peer
	FormerPeers   []shard.Peer // earlier endpoints of the Peers
	Listen        string       // Config.Listen when the member was created, or last took a new address
	EtcdID        uint64       // the owner of the member's log, once that exists
	Lost          string       // why the member must not run again although it has its log, or ""
	Paused        bool         // see shard.RaftMember.Paused
	Stamp         shard.Stamp  // one that the member's data has had; the file may have an earlier one
}

// etcdMember is a member as etcd lists it at the path /members of a peer URL.
type etcdMember struct {
	ID                   uint64
	PeerURLs, ClientURLs []string
	IsLearner            bool
}

// address is where a member serves its clients. It serves its peers on the next port.
type address struct{ netip.AddrPort }

// name returns the name of a member of the same cluster.
func (m membership) name(member uint64) string { return fmt.Sprintf(nameFormat, member, m.Cluster) }

// peerURL returns the URL under which etcd lists a member of the same cluster.
func (m membership) peerURL(p shard.Peer) (string, error) {
	a, err := addressOf(m.Shard, p.Endpoint)
	return "http://" + m.name(p.Member) + "@" + a.forPeers().String(), err
}

// idOf returns Cairn's ID of a member. If Cairn has not added that member, it returns etcd's ID. Cairn knows no such
// member, and so removes it.
func (m membership) idOf(e etcdMember) uint64 {
	for _, text := range e.PeerURLs {
		u, err := url.Parse(text)
		if err != nil {
			continue
		}
		var member, cluster uint64
		if _, err := fmt.Sscanf(u.User.Username(), nameFormat, &member, &cluster); err == nil && cluster == m.Cluster {
			return member
		}
	}
	return e.ID
}

// find returns the member that has one of Cairn's IDs, or nil.
func (m membership) find(all []etcdMember, member uint64) *etcdMember {
	if i := slices.IndexFunc(all, func(e etcdMember) bool { return m.idOf(e) == member }); i >= 0 {
		return &all[i]
	}
	return nil
}

// addresses returns those of the Peers. Start has checked their endpoints.
func (m membership) addresses() (all []address) {
	for _, p := range m.Peers {
		if a, err := addressOf(m.Shard, p.Endpoint); err == nil {
			all = append(all, a)
		}
	}
	return all
}

// founderID returns etcd's ID for a member that founds a cluster in a recovery, and for that cluster.
func (m membership) founderID() uint64 {
	hash := fnv.New64a()
	_, _ = fmt.Fprint(hash, m.Shard, "/", m.name(m.Member)) // a hash accepts all writes
	return hash.Sum64()
}

// hasAddress reports whether a peer URL of the member leads to an address.
func (e etcdMember) hasAddress(a address) bool {
	return slices.ContainsFunc(e.PeerURLs, func(url string) bool {
		return url[strings.LastIndexAny(url, "@/")+1:] == a.forPeers().String()
	})
}

// addressOf assigns two ports to each shard, starting at the endpoint of a node.
func addressOf(id shard.ID, endpoint string) (address, error) {
	first, err := netip.ParseAddrPort(endpoint)
	port := int(first.Port()) + 2*int(id)
	if err != nil || port >= math.MaxUint16 {
		return address{}, fmt.Errorf("endpoint %q: want IP:PORT, with two ports for each shard from there on", endpoint)
	}
	return address{netip.AddrPortFrom(first.Addr(), uint16(port))}, nil
}

func (a address) clientURL() string { return "http://" + a.String() }

func (a address) forPeers() netip.AddrPort { return netip.AddrPortFrom(a.Addr(), a.Port()+1) }

// checkPorts returns an error if a port is in use, so that Cairn can choose another node.
func (a address) checkPorts() error {
	for _, port := range []netip.AddrPort{a.AddrPort, a.forPeers()} {
		l, err := net.Listen("tcp", port.String())
		if err != nil {
			return err
		}
		_ = l.Close() // it has no connections
	}
	return nil
}
