// Package setup prepares this machine for "cairn setup" and "cairn join". It checks the machine (checks.go), writes the
// files that an operator would write (files.go), and starts the units of the package. It knows nothing of the cluster,
// and learns all about a database from the profile of its agent.
//
// Every step compares before it writes, so an interrupted command is simply repeated. No step deletes data, or replaces
// a value that an operator has set, apart from the one address that the node joins.
package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/shard/profile"
)

// The paths of the package.
const (
	NodeFile        = "/etc/cairn/node.yaml"
	DeclarationFile = "/etc/cairn/cluster.yaml"
	RecoveryFile    = "/etc/cairn/recovery.txt"
	// SummaryFile has what setup has printed at its end, and so records that it has finished.
	SummaryFile = "/etc/cairn/connect.txt"

	environmentFile = "/etc/default/cairn"
	dropInSource    = "/usr/share/cairn/virtual-ip.conf"
)

// Machine has the local settings of one machine.
type Machine struct {
	Address netip.Addr // at which the other machines reach this one
	Join    string     // the HOST:PORT of a member; empty on the first machine
	Token   string     // for Join
	// ReplaceLost lets the node retire a lost one that had its address, until EndReplaceLost is called.
	ReplaceLost bool
	// LostNode is the only node that ReplaceLost may retire, or "".
	LostNode string

	// Agent is nil if the machine runs no database. The other fields are optional, and go into the agent's file.
	Agent       *installed.Agent
	Keys        map[string]string
	VirtualIP   netip.Addr
	Backup      *profile.Repository // which the group owns
	RestoreFrom *profile.Repository // which the group only reads

	// Shards is profile.Values.Shards. It matters to the checks of the machine, and is not written to the agent's file.
	Shards int
}

// RootsFile returns the file with which clients verify the servers, or "" if those use no TLS.
func (m *Machine) RootsFile() string {
	if !m.Agent.TLS {
		return ""
	}
	return "/etc/cairn/" + m.Agent.Group + "-ca.crt"
}

// Repository returns Backup, RestoreFrom or nil.
func (m *Machine) Repository() *profile.Repository { return cmp.Or(m.Backup, m.RestoreFrom) }

// AgentAnswers reports whether the agent has started.
func (m *Machine) AgentAnswers() bool {
	conn, err := net.Dial("unix", filepath.Join(m.AgentDirectory(), "agent.sock"))
	return err == nil && conn.Close() == nil
}

// VirtualAddress returns the HOST:PORT that moves with the primary, or "".
func (m *Machine) VirtualAddress() string {
	if !m.VirtualIP.IsValid() {
		return ""
	}
	return netip.AddrPortFrom(m.VirtualIP, uint16(m.Agent.Port)).String()
}

// AgentDirectory returns the directory with the agent's state and its data.
func (m *Machine) AgentDirectory() string { return "/var/lib/" + m.Agent.Program() }

// Endpoint returns the address of this machine's node.
func (m *Machine) Endpoint() string {
	return net.JoinHostPort(m.Address.String(), membership.DefaultPort)
}

// JoinCommand returns the command with which another machine joins this one, and gets the same settings.
func (m *Machine) JoinCommand() string {
	words := []string{"cairn", "join", m.Endpoint()}
	add := func(isSet bool, flag string, value any) {
		if isSet {
			words = append(words, flag, fmt.Sprint(value))
		}
	}
	if m.Agent != nil {
		words = append(words, m.Agent.Name)
	}
	for _, key := range slices.Sorted(maps.Keys(m.Keys)) {
		words = append(words, "--set", key+"="+m.Keys[key])
	}
	add(m.Shards > 0, "--shards", m.Shards)
	add(m.Backup != nil, "--backup", m.Backup)
	add(m.RestoreFrom != nil, "--restore-from", m.RestoreFrom)
	add(m.VirtualIP.IsValid(), "--virtual-ip", m.VirtualIP)
	for i, word := range words {
		if strings.ContainsAny(word, " \t\"#$&'()*;<>?[\\]`{|}~!") {
			words[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}

// Start starts the units, and makes them start at boot. With restart, a running node starts again.
func (m *Machine) Start(ctx context.Context, restart bool) error {
	commands := [][]string{{"daemon-reload"}, {"enable", "cairn"}}
	if m.Agent != nil {
		commands = append(commands, []string{"enable", "--now", m.Agent.Program()})
	}
	_, _ = run(ctx, "systemctl", "reset-failed", "cairn") // UnitFailure must not see that of an earlier run
	verb := "start"
	if restart {
		verb = "restart"
	}
	// The unit would count as starting for as long as the node has no cluster.
	for _, args := range append(commands, []string{verb, "--no-block", "cairn"}) {
		if _, err := run(ctx, "systemctl", args...); err != nil {
			return err
		}
	}
	return nil
}

// UnitFailure returns why the node has stopped for good, or why it or the agent keeps exiting.
// Otherwise it returns nil.
func (m *Machine) UnitFailure(ctx context.Context) error {
	units := [][2]string{{"cairn", "failed"}, {"cairn", "auto-restart"}}
	if m.Agent != nil {
		units = append(units, [2]string{m.Agent.Program(), "auto-restart"})
	}
	for _, unit := range units {
		state, _ := run(ctx, "systemctl", "show", "--property=SubState", "--value", unit[0]) // an error is no failure
		if state == unit[1] {
			return fmt.Errorf("the unit %s has stopped: %s", unit[0], LastLogLine(ctx, unit[0]))
		}
	}
	return nil
}

// FindAddress returns the address that an earlier run has chosen, or else the one with which this machine reaches
// another, or that of its default route, or its only one. It ignores the host name, which Debian resolves to 127.0.1.1.
// towards may be empty.
func FindAddress(towards string) (netip.Addr, error) {
	if chosen, err := netip.ParseAddrPort(fmt.Sprint(readNodeFile().Advertise)); err == nil {
		return chosen.Addr(), nil
	}
	for _, target := range []string{towards, "192.0.2.1:9", "[2001:db8::1]:9"} {
		conn, err := net.Dial("udp", target) // this only looks up the route
		if err != nil {
			continue
		}
		address := conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
		if conn.Close() == nil && address.IsGlobalUnicast() {
			return address, nil
		}
	}
	all, err := localNetworks()
	if err == nil && len(all) != 1 {
		err = fmt.Errorf("this machine has no default route, and %d addresses %v: choose one with --address",
			len(all), all)
	}
	if err != nil {
		return netip.Addr{}, err
	}
	return all[0].Addr(), nil
}

// Subnet returns the network of the machine's address.
func (m *Machine) Subnet() (netip.Prefix, error) {
	all, err := localNetworks()
	for _, network := range all {
		if network.Addr() == m.Address {
			return network.Masked(), nil
		}
	}
	return netip.Prefix{}, errors.Join(err, fmt.Errorf("%s is not an address of this machine in a network", m.Address))
}

func localNetworks() (all []netip.Prefix, _ error) {
	addresses, err := net.InterfaceAddrs()
	for _, a := range addresses {
		if network, err := netip.ParsePrefix(a.String()); err == nil && network.Addr().IsGlobalUnicast() {
			all = append(all, network)
		}
	}
	return all, err
}

// run returns the trimmed output of a program, also if it fails.
func run(ctx context.Context, program string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, program, args...)
	var stderr strings.Builder
	cmd.Dir, cmd.Stderr = "/", &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", filepath.Base(cmd.Path), err, strings.Join(strings.Fields(stderr.String()), " "))
	}
	return strings.TrimSpace(string(out)), err
}
