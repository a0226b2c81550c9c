package etcd

import (
	"fmt"
	"math"
	"net"
	"net/netip"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/shard"
)

// placement is where Cairn wants the members of a cluster.
type placement struct {
	GroupID    uint64
	Generation uint64
	Epoch      shard.Epoch
	Self       replica
	Replicas   []replica // newest first
}

// replica is a member as Cairn sees it. Its peer URL identifies the member in etcd.
type replica struct {
	ID                 uint64
	ClientURL, PeerURL string
	Voter, Leaving     bool
	Observer           bool
}

func placementOf(c shard.Copy) (placement, error) {
	p := placement{GroupID: c.GroupID, Generation: c.Generation, Epoch: c.Epoch}
	for _, m := range slices.Backward(c.Members) {
		r, err := replicaOf(c.ID, m)
		if err != nil {
			return p, err
		}
		if r.ID == c.Replica {
			p.Self = r
		}
		if p.replicaAt(r.PeerURL) == nil { // otherwise a new node has taken over the address of a dead one
			p.Replicas = append(p.Replicas, r)
		}
	}
	return p, nil
}

// replicaOf assigns two ports to each shard, starting at the node's endpoint.
func replicaOf(id shard.ID, m shard.Member) (replica, error) {
	endpoint, err := netip.ParseAddrPort(m.Endpoint)
	port := int(endpoint.Port()) + 2*int(id)
	if err != nil || port >= math.MaxUint16 {
		return replica{}, fmt.Errorf("endpoint %q: want IP:PORT, with two ports for each shard from there on",
			m.Endpoint)
	}
	url := func(port int) string { return "http://" + netip.AddrPortFrom(endpoint.Addr(), uint16(port)).String() }
	return replica{
		ID:        m.Replica,
		ClientURL: url(port),
		PeerURL:   url(port + 1),
		Voter:     m.Voter,
		Leaving:   m.Leaving,
		Observer:  m.Observer,
	}, nil
}

// replicaAt returns the replica with a peer URL, or nil.
func (p placement) replicaAt(peerURL string) *replica {
	if i := slices.IndexFunc(p.Replicas, func(r replica) bool { return r.PeerURL == peerURL }); i >= 0 {
		return &p.Replicas[i]
	}
	return nil
}

func (p placement) peerURLs() (urls []string) {
	for _, r := range p.Replicas {
		urls = append(urls, r.PeerURL)
	}
	return urls
}

const nameFormat = "replica-%d-group-%d"

// name returns the name of the local member. It tells other agents to which group the cluster belongs.
func (p placement) name() string { return fmt.Sprintf(nameFormat, p.Self.ID, p.GroupID) }

// groupOf parses the ID of the shard group from the members' names. It returns 0 if no name has the ID.
func groupOf(members []*pb.Member) uint64 {
	for _, m := range members {
		var id, group uint64
		if _, err := fmt.Sscanf(m.Name, nameFormat, &id, &group); err == nil {
			return group
		}
	}
	return 0
}

func (r replica) clientAddress() netip.AddrPort {
	address, _ := netip.ParseAddrPort(strings.TrimPrefix(r.ClientURL, "http://")) // replicaOf has built the URL
	return address
}

// checkPorts returns an error if a port is in use, so that Cairn can choose another node.
func (r replica) checkPorts() error {
	for _, url := range []string{r.ClientURL, r.PeerURL} {
		l, err := net.Listen("tcp", strings.TrimPrefix(url, "http://"))
		if err != nil {
			return err
		}
		_ = l.Close() // it has no connections
	}
	return nil
}

// initialCluster returns the flags for the first start of a member. etcd ignores the names of the other members.
func (p placement) initialCluster(state string, peerURLs []string) []string {
	all := p.name() + "=" + p.Self.PeerURL
	for i, url := range peerURLs {
		if url != p.Self.PeerURL {
			all += fmt.Sprintf(",peer-%d=%s", i, url)
		}
	}
	return []string{"--initial-cluster-state=" + state, "--initial-cluster=" + all}
}
