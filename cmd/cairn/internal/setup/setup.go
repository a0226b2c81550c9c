// Package setup prepares this machine for "cairn setup" and "cairn join". It checks the machine (checks.go), writes the
// files that an operator would write (files.go), and starts the units of the package. It knows nothing of the cluster.
//
// Every step compares before it writes, so an interrupted command is simply repeated. No step deletes data, or replaces
// a value that an operator has set.
package setup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/node/membership"
)

// The paths of the package.
const (
	NodeFile        = "/etc/cairn/node.yaml"
	DeclarationFile = "/etc/cairn/cluster.yaml"
	RecoveryFile    = "/etc/cairn/recovery.txt"

	environmentFile = "/etc/default/cairn"
	agentBackupFile = "/var/lib/cairn-postgres/backup/pgbackrest.conf"
	dropInSource    = "/usr/share/cairn/virtual-ip.conf"
)

// Machine has the local settings of one machine.
type Machine struct {
	Address netip.Addr // at which the other machines reach this one
	Join    string     // the HOST:PORT of a member; empty on the first machine
	Token   string     // for Join

	// A machine runs at most one database.
	Postgres int    // the major version, or 0
	Valkey   string // the directory of its programs, or ""

	VirtualIP    netip.Addr        // optional
	Backup       *pgurl.Repository // optional, for PostgreSQL
	WALDirectory string            // optional, for PostgreSQL
}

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
	add(m.Postgres != 0, "--postgres", m.Postgres)
	add(m.Valkey != "", "--valkey", m.Valkey)
	add(m.Backup != nil, "--backup", m.Backup)
	add(m.VirtualIP.IsValid(), "--virtual-ip", m.VirtualIP)
	add(m.WALDirectory != "", "--wal-directory", m.WALDirectory)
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
	if agent := m.Agent(); agent != nil {
		commands = append(commands, []string{"enable", "--now", agent.program()})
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

// UnitFailure returns why the node has stopped for good, or why the agent keeps exiting. Otherwise it returns nil.
func (m *Machine) UnitFailure(ctx context.Context) error {
	units := [][2]string{{"cairn", "failed"}}
	if agent := m.Agent(); agent != nil {
		units = append(units, [2]string{agent.program(), "auto-restart"})
	}
	for _, unit := range units {
		state, _ := run(ctx, "systemctl", "show", "--property=SubState", "--value", unit[0]) // an error is no failure
		if state == unit[1] {
			return fmt.Errorf("the unit %s has stopped: %s", unit[0], LastLogLine(ctx, unit[0]))
		}
	}
	return nil
}

// LastLogLine returns what the program of a unit has printed last.
func LastLogLine(ctx context.Context, unit string) string {
	line, err := run(ctx, "journalctl", "_SYSTEMD_UNIT="+unit+".service", "--lines=1", "--output=cat")
	if err != nil || line == "" {
		return "see journalctl -u " + unit
	}
	return line
}

// NewestPostgres returns the highest major version of PostgreSQL that is installed, or 0.
func NewestPostgres() int {
	for major := 99; major >= 15; major-- {
		if binDir(major) != "" {
			return major
		}
	}
	return 0
}

// binDir returns the directory in which the packages for Debian or RHEL have a version's programs, or "".
func binDir(major int) string {
	for _, prefix := range []string{"/usr/lib/postgresql/", "/usr/pgsql-"} {
		if dir := prefix + strconv.Itoa(major) + "/bin"; exists(filepath.Join(dir, "postgres")) {
			return dir
		}
	}
	return ""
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
	return output(exec.CommandContext(ctx, program, args...))
}

func output(cmd *exec.Cmd) (string, error) {
	var stderr strings.Builder
	cmd.Dir, cmd.Stderr = "/", &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", filepath.Base(cmd.Path), err, strings.Join(strings.Fields(stderr.String()), " "))
	}
	return strings.TrimSpace(string(out)), err
}
