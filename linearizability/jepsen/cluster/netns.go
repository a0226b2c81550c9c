package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"
)

// network consists of a namespace per node and a bridge that connects them. The clients are in the namespace of this
// process, on the same bridge. All names contain the process id, so that a later process can remove the network of a
// killed one.
//
// To cut one direction of a link, the sender's neighbor table maps the receiver to a MAC address that does not exist.
// Packets are lost silently, as with a broken cable. This needs no packet filter, and affects open connections too.
type network struct {
	name  string // prefix of all names; at most 10 bytes, because interface names are short
	octet int    // third byte of the addresses 10.213.x.0/24

	mu     sync.Mutex
	size   int
	cuts   map[[2]int]bool // the cut links, as {from, to}
	shapes map[[2]int]bool // the shaped links, as {from, to}
	shaper *shaper         // nil until a link is shaped
}

// Clients represents all clients, and everything else on this machine, as one end of a link.
const Clients = -1

const (
	netPrefix = "cj"
	netHost   = 254 // last byte of the clients' address
	unusedMAC = "02:00:00:00:00:fe"
	ipTimeout = 10 * time.Second
)

func newNetwork(suffix string) *network {
	pid := os.Getpid()
	return &network{
		name:   netPrefix + strconv.Itoa(pid) + suffix,
		octet:  pid % 250,
		cuts:   make(map[[2]int]bool),
		shapes: make(map[[2]int]bool),
	}
}

func (n *network) bridge() string         { return n.name + "b" }
func (n *network) namespace(i int) string { return n.name + "n" + strconv.Itoa(i+1) }
func (n *network) link(i int) string      { return n.name + "v" + strconv.Itoa(i+1) }

// address returns the address of a node or of the clients.
func (n *network) address(i int) string {
	if i == Clients {
		i = netHost - 1
	}
	return fmt.Sprintf("10.213.%d.%d", n.octet, i+1)
}

// make creates the bridge and the namespaces. The caller must call remove even after an error.
func (n *network) make(nodes int) error {
	n.size = nodes
	if err := runIP(
		"link add "+n.bridge()+" type bridge",
		"addr add "+n.address(Clients)+"/24 dev "+n.bridge(),
		"link set "+n.bridge()+" up",
	); err != nil {
		return err
	}
	for i := range nodes {
		ns := n.namespace(i)
		if err := runIP(
			"netns add "+ns,
			"link add "+n.link(i)+" type veth peer name eth0 netns "+ns,
			"link set "+n.link(i)+" master "+n.bridge()+" up",
			"-n "+ns+" addr add "+n.address(i)+"/24 dev eth0",
			"-n "+ns+" link set lo up",
			"-n "+ns+" link set eth0 up",
		); err != nil {
			return err
		}
	}
	return nil
}

// remove removes everything created by make. All Cairn processes in the namespaces must have ended.
func (n *network) remove() error {
	errs := []error{n.removeMachines()}
	if n.shaper != nil {
		errs = append(errs, n.shaper.close())
	}
	for i := range n.size {
		if _, err := os.Stat("/run/netns/" + n.namespace(i)); err == nil {
			errs = append(errs, runIP("netns del "+n.namespace(i)))
		}
	}
	if _, err := os.Stat("/sys/class/net/" + n.bridge()); err == nil {
		errs = append(errs, runIP("link del "+n.bridge()))
	}
	return errors.Join(errs...)
}

// cut drops all packets from one end to another.
func (n *network) cut(from, to int) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cuts[[2]int{from, to}] {
		return nil
	}
	divert := n.neighborCommand(from, "neigh replace "+n.address(to)+" lladdr "+unusedMAC+" nud permanent")
	if err := runIP(divert); err != nil {
		return err
	}
	n.cuts[[2]int{from, to}] = true
	return nil
}

// mend undoes a cut.
func (n *network) mend(from, to int) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.cuts[[2]int{from, to}] {
		return nil
	}
	if err := runIP(n.restoreCommand(from, to)); err != nil {
		return err
	}
	delete(n.cuts, [2]int{from, to})
	return nil
}

// restoreCommand returns the command that lets the packets of a link arrive: through the shaper if the link is shaped,
// and otherwise directly.
func (n *network) restoreCommand(from, to int) string {
	if n.shapes[[2]int{from, to}] {
		return n.neighborCommand(from, "neigh replace "+n.address(to)+" lladdr "+shaperAddress+" nud permanent")
	}
	return n.neighborCommand(from, "neigh del "+n.address(to))
}

// neighborCommand returns a command for the neighbor table of one end.
func (n *network) neighborCommand(end int, command string) string {
	if end == Clients {
		return command + " dev " + n.bridge()
	}
	return "-n " + n.namespace(end) + " " + command + " dev eth0"
}

// runIP runs commands of iproute2 until one fails.
func runIP(commands ...string) error {
	for _, c := range commands {
		ctx, cancel := context.WithTimeout(context.Background(), ipTimeout)
		cmd := exec.CommandContext(ctx, "ip", strings.Fields(c)...)
		out, err := cmd.CombinedOutput()
		cancel()
		if err != nil {
			return fmt.Errorf("ip %s: %w: %s", c, err, bytes.TrimSpace(out))
		}
	}
	return nil
}

// ipOutput runs a command of iproute2 and returns its output.
func ipOutput(command string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), ipTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, "ip", strings.Fields(command)...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("ip %s: %w: %s", command, err, bytes.TrimSpace(out))
	}
	return string(out), nil
}

// removeStale removes the networks of processes that no longer exist, and returns their names.
func removeStale() (removed []string, err error) {
	found := make(map[string]*network)
	for _, dir := range []string{"/run/netns", "/sys/class/net"} {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
		for _, e := range entries {
			if name, node, ok := parseName(e.Name()); ok {
				if found[name] == nil {
					found[name] = &network{name: name}
				}
				found[name].size = max(found[name].size, node)
			}
		}
	}
	for name, n := range found {
		pid := strings.TrimRight(strings.TrimPrefix(name, netPrefix), "t")
		if _, err := os.Stat("/proc/" + pid); !errors.Is(err, os.ErrNotExist) {
			continue // the process is running, or its id was reused
		}
		if err := n.remove(); err != nil {
			return removed, err
		}
		removed = append(removed, name)
	}
	return removed, nil
}

// parseName splits the name of a bridge (…b) or a namespace (…n3) into the name of the network and the number of the
// node.
func parseName(s string) (name string, node int, ok bool) {
	rest, own := strings.CutPrefix(s, netPrefix)
	digits := len(rest) - len(strings.TrimLeft(rest, "0123456789"))
	if !own || digits == 0 {
		return "", 0, false
	}
	name, rest = netPrefix+rest[:digits], rest[digits:]
	if strings.HasPrefix(rest, "t") {
		name, rest = name+"t", rest[1:]
	}
	if rest == "b" {
		return name, 0, true
	}
	number, isNode := strings.CutPrefix(rest, "n")
	node, err := strconv.Atoi(number)
	return name, node, isNode && err == nil
}
