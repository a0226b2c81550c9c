package cluster

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/internal/freeport"
)

// Node is a server of a cluster.
type Node struct {
	*Process // replaced by each restart

	Name    string
	Dir     string // contains the store
	Flags   []string
	Machine *Machine // nil on loopback
	Client  Address
	Peer    Address          // etcd serves its peers here, and Cairn its profiles
	Conn    *grpc.ClientConn // for administrative requests
}

// Address is a HOST:PORT of a node. Its two forms differ only if the node is behind a relay.
type Address struct{ Listen, Advertised string }

// dial returns a connection that notices the restart of a server within 10 ms.
func dial(address string) (*grpc.ClientConn, error) {
	security := insecure.NewCredentials()
	const delay = 10 * time.Millisecond
	return grpc.NewClient(address, grpc.WithTransportCredentials(security), grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: delay, Multiplier: 1, MaxDelay: delay},
		MinConnectTimeout: time.Second,
	}))
}

func (n *Node) store() string { return filepath.Join(n.Dir, "store") }

// newNode adds a node to the cluster without starting it.
func (c *Cluster) newNode(machine *Machine) (_ *Node, err error) {
	name := fmt.Sprint("node", len(c.Nodes)+1)
	node := &Node{Name: name, Dir: filepath.Join(c.Dir, name), Machine: machine}
	if err := os.MkdirAll(node.Dir, 0o755); err != nil {
		return nil, err
	}
	node.Client, err = c.newAddress(machine, "7400")
	if err != nil {
		return nil, err
	}
	node.Peer, err = c.newAddress(machine, "7401")
	if err != nil {
		return nil, err
	}
	node.Conn, err = dial(node.Client.Advertised)
	if err != nil {
		return nil, err
	}
	c.closers = append(c.closers, node.Conn)
	c.Nodes = append(c.Nodes, node)
	if c.SetUp != nil {
		err = c.SetUp(node)
	}
	return node, err
}

// newAddress returns the given port of a machine, or a free port on loopback if the machine is nil.
func (c *Cluster) newAddress(machine *Machine, port string) (Address, error) {
	if machine == nil {
		free, err := freeport.Reserve(1)
		if err != nil {
			return Address{}, err
		}
		return Address{Listen: free[0], Advertised: free[0]}, nil
	}
	address := net.JoinHostPort(machine.IP, port)
	if c.RoundTrip == 0 {
		return Address{Listen: address, Advertised: address}, nil
	}
	relay, err := startRelay(machine.bridgeIP, address, c.RoundTrip/2)
	if err != nil {
		return Address{}, err
	}
	c.closers = append(c.closers, relay)
	return Address{Listen: address, Advertised: relay.Addr().String()}, nil
}
