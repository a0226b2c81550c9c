// Package netns simulates machines with network namespaces, which a bridge connects to each other and to this process. It requires root and iproute2.
package netns

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"time"
)

const commandTimeout = 20 * time.Second

// Host is the number by which Network.Address knows this process.
const Host = 253

// Network is a set of machines, numbered from 0.
type Network struct {
	Name     string // prefix of the names of namespaces and links: at most 12 bytes
	Subnet   string // first three bytes of the addresses, such as 10.214.0
	Machines int
}

// Create creates the namespaces and links. After an error, Delete removes those that exist.
func (n Network) Create() error {
	commands := [][]string{
		{"link", "add", n.bridge(), "type", "bridge"},
		{"addr", "add", n.Address(Host) + "/24", "dev", n.bridge()},
		{"link", "set", n.bridge(), "up"},
	}
	for i := range n.Machines {
		ns, veth := n.namespace(i), n.link(i)
		commands = append(commands,
			[]string{"netns", "add", ns},
			[]string{"link", "add", veth, "type", "veth", "peer", "name", "eth0", "netns", ns},
			[]string{"link", "set", veth, "master", n.bridge(), "up"},
			[]string{"-n", ns, "addr", "add", n.Address(i) + "/24", "dev", "eth0"},
			[]string{"-n", ns, "link", "set", "lo", "up"},
			[]string{"-n", ns, "link", "set", "eth0", "up"},
		)
	}
	for _, c := range commands {
		if _, err := ip(c...); err != nil {
			return err
		}
	}
	return nil
}

// Delete removes the namespaces and links. It does not stop processes.
func (n Network) Delete() (err error) {
	for i := range n.Machines {
		_, linkErr := ip("link", "del", n.link(i)) // or it would last as long as the closing sockets in the namespace
		_, nsErr := ip("netns", "del", n.namespace(i))
		err = errors.Join(err, linkErr, nsErr)
	}
	_, bridgeErr := ip("link", "del", n.bridge())
	return errors.Join(err, bridgeErr)
}

// Address returns the IP address of a machine.
func (n Network) Address(i int) string { return n.Subnet + "." + strconv.Itoa(i+1) }

// Command returns a command that runs on a machine. ip replaces itself with the program, so the pid is the program's.
func (n Network) Command(i int, command ...string) *exec.Cmd {
	return exec.Command("ip", append([]string{"netns", "exec", n.namespace(i)}, command...)...)
}

// Pids returns the processes of a machine.
func (n Network) Pids(i int) (pids []int, err error) {
	out, err := ip("netns", "pids", n.namespace(i))
	if err != nil {
		return nil, err
	}
	for field := range strings.FieldsSeq(out) {
		pid, err := strconv.Atoi(field)
		if err != nil {
			return nil, fmt.Errorf("ip netns pids: %w", err)
		}
		pids = append(pids, pid)
	}
	return pids, nil
}

// Cut takes the link of a machine down, for clients too.
func (n Network) Cut(i int) error {
	_, err := ip("link", "set", n.link(i), "down")
	return err
}

// Connect reverts Cut.
func (n Network) Connect(i int) error {
	_, err := ip("link", "set", n.link(i), "up")
	return err
}

func (n Network) bridge() string         { return n.Name + "b" }
func (n Network) namespace(i int) string { return n.Name + "n" + strconv.Itoa(i+1) }
func (n Network) link(i int) string      { return n.Name + "v" + strconv.Itoa(i+1) }

func ip(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, "ip", args...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("ip %s: %w: %s", strings.Join(args, " "), err, bytes.TrimSpace(out))
	}
	return string(out), nil
}
