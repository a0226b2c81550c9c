// Package testnet gives tests several machines on one host: a network namespace for each, and a bridge that connects
// them. The test itself is on the same bridge. Links can be cut, delayed and limited.
//
// The package needs Linux, root and iproute2.
package testnet

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// Network is a set of machines, which are numbered from 0. It is safe for concurrent use.
//
// To cut one direction of a link, the sender's neighbor table maps the receiver to a MAC address that does not exist.
// Packets are lost silently, as with a broken cable. This needs no packet filter, and affects open connections too.
type Network struct {
	number int      // unique on the host; the third byte of the addresses 10.213.x.0/24
	lock   *os.File // reserves the number until this process ends
	size   int

	mu     sync.Mutex
	cuts   map[[2]int]bool // the cut links, as {from, to}
	shapes map[[2]int]bool // the shaped links, as {from, to}
	shaper *shaper         // nil until a link is shaped
}

// Clients represents all clients, and everything else on this host, as one end of a link.
const Clients = -1

// BridgeMAC is the hardware address of Clients.
const BridgeMAC = "02:00:00:00:00:01"

const (
	maxNetworks = 250 // the number of a network is one byte of its addresses
	clientsByte = 254 // last byte of the clients' address
	unusedMAC   = "02:00:00:00:00:fe"
	ipTimeout   = 10 * time.Second
	// killTimeout limits the wait for killed processes, which may first have to release much memory.
	killTimeout = 20 * time.Second
	killPoll    = 5 * time.Millisecond
)

// Check returns an error if this process cannot create a Network.
func Check() error {
	n, err := New(1)
	if err != nil {
		return err
	}
	return n.Remove()
}

// New creates a network, which the caller must remove. It first removes the networks of processes that were killed.
func New(machines int) (*Network, error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("a network namespace needs root")
	}
	if _, err := exec.LookPath("ip"); err != nil {
		return nil, errors.New("command ip (package iproute2) not found")
	}
	for number := range maxNetworks {
		if _, err := os.Stat((&Network{number: number}).Dir()); err != nil {
			continue
		}
		if stale, err := reserve(number); err == nil {
			_ = stale.Remove() // if something is left, create fails only for this number
		}
	}
	err := errors.New("no network is free")
	for i := range maxNetworks {
		// A number is reused late, because the kernel removes the links of a namespace in the background.
		var n *Network
		if n, err = reserve((int(time.Now().UnixMicro()) + i) % maxNetworks); err != nil {
			continue
		}
		if err := n.create(machines); err != nil {
			return nil, errors.Join(err, n.Remove())
		}
		return n, nil
	}
	return nil, err
}

func reserve(number int) (*Network, error) {
	n := &Network{number: number, cuts: map[[2]int]bool{}, shapes: map[[2]int]bool{}}
	var err error
	n.lock, err = os.OpenFile("/run/"+n.Bridge()+".lock", os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := platform.TryLock(n.lock); err != nil {
		return nil, errors.Join(err, n.lock.Close())
	}
	return n, nil
}

func (n *Network) create(machines int) error {
	n.size = machines
	if err := os.Mkdir(n.Dir(), 0o755); err != nil {
		return err
	}
	commands := []string{
		"link add name " + n.Bridge() + " address " + BridgeMAC + " up type bridge mcast_snooping 0",
		"addr add " + n.Address(Clients) + "/24 dev " + n.Bridge(),
	}
	for i := range machines {
		name := n.Name(i)
		commands = append(commands,
			"netns add "+name,
			"link add name "+name+" master "+n.Bridge()+" up type veth peer name eth0 netns "+name,
			"-n "+name+" addr add "+n.Address(i)+"/24 dev eth0",
			"-n "+name+" link set lo up",
			"-n "+name+" link set eth0 up",
		)
	}
	return runIP(commands...)
}

// Number returns a number below 250 that no other network on this host has.
func (n *Network) Number() int { return n.number }

// Bridge returns the name of the bridge.
func (n *Network) Bridge() string { return "testnet" + strconv.Itoa(n.number) }

// Name returns the name of a machine's namespace, and of its port on the bridge. The machine calls that link eth0.
func (n *Network) Name(i int) string { return n.Bridge() + "m" + strconv.Itoa(i+1) }

// Path returns the file that represents a machine's namespace.
func (n *Network) Path(i int) string { return "/run/netns/" + n.Name(i) }

// Dir returns a directory for the machines' files. All users can read it, and its path is short enough for Unix
// sockets. Remove deletes it, and detaches the file systems below it.
func (n *Network) Dir() string { return "/tmp/" + n.Bridge() }

// Address returns the IP address of a machine or of Clients.
func (n *Network) Address(i int) string {
	if i == Clients {
		i = clientsByte - 1
	}
	return fmt.Sprintf("10.213.%d.%d", n.number, i+1)
}

// Enter returns the words that, put before a command, run it on a machine. The command keeps the process id.
func (n *Network) Enter(i int) []string { return []string{"nsenter", "--net=" + n.Path(i)} }

// PIDs returns the processes of a machine.
func (n *Network) PIDs(i int) (pids []int, _ error) {
	namespace, err := os.Stat(n.Path(i))
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil || pid == os.Getpid() { // a thread of the test may have entered the namespace
			continue
		}
		if its, err := os.Stat("/proc/" + e.Name() + "/ns/net"); err == nil && os.SameFile(its, namespace) {
			pids = append(pids, pid)
		}
	}
	return pids, err
}

// Signal sends a signal to those processes of a machine that match, including the ones that they fork meanwhile. After
// SIGKILL it waits until they have exited.
func (n *Network) Signal(i int, s syscall.Signal, match func(pid int) bool) error {
	signaled := map[int]bool{}
	for start := time.Now(); ; {
		pids, err := n.PIDs(i)
		pids = slices.DeleteFunc(pids, func(pid int) bool { return !match(pid) })
		before := len(signaled)
		for _, pid := range pids {
			if !signaled[pid] {
				_ = syscall.Kill(pid, s) // fails only if the process has exited
				signaled[pid] = true
			}
		}
		switch {
		case err != nil, len(pids) == 0, len(signaled) == before && s != syscall.SIGKILL:
			return err
		case time.Since(start) > killTimeout:
			return fmt.Errorf("processes %v are still running %s after the signal %q", pids, killTimeout, s)
		case s == syscall.SIGKILL:
			<-time.After(killPoll)
		}
	}
}

// DropConnections ends the TCP connections of a machine, as a reboot does. Otherwise its kernel would still deliver
// what killed processes have sent. On a kernel without INET_DIAG_DESTROY, it does nothing.
func (n *Network) DropConnections(i int) error {
	return run("nsenter", "--net="+n.Path(i), "ss", "--kill", "--tcp", "state", "connected")
}

// Remove kills the processes of all machines, and removes the network and its directory.
func (n *Network) Remove() error {
	var errs []error
	if n.shaper != nil {
		errs = append(errs, n.shaper.close())
	}
	for i := range clientsByte {
		if _, err := os.Stat(n.Path(i)); err == nil {
			errs = append(errs, n.Signal(i, syscall.SIGKILL, func(int) bool { return true }))
			_ = runIP("link del " + n.Name(i)) // it may not exist; a socket that lingers would keep it
			errs = append(errs, runIP("netns del "+n.Name(i)))
		}
	}
	if _, err := os.Stat("/sys/class/net/" + n.Bridge()); err == nil {
		errs = append(errs, runIP("link del "+n.Bridge()))
	}
	return errors.Join(errors.Join(errs...), n.removeDir(), n.lock.Close())
}

func (n *Network) removeDir() error {
	mounts, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return err
	}
	for _, line := range slices.Backward(strings.Split(string(mounts), "\n")) {
		if fields := strings.Fields(line); len(fields) > 1 && strings.HasPrefix(fields[1]+"/", n.Dir()+"/") {
			if err := run("umount", "--lazy", filepath.Clean(fields[1])); err != nil {
				return err
			}
		}
	}
	return os.RemoveAll(n.Dir())
}

// Cut drops all packets from one end to another.
func (n *Network) Cut(from, to int) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cuts[[2]int{from, to}] {
		return nil
	}
	divert := n.neighborCommand(from, "neigh replace "+n.Address(to)+" lladdr "+unusedMAC+" nud permanent")
	if err := runIP(divert); err != nil {
		return err
	}
	n.cuts[[2]int{from, to}] = true
	return nil
}

// Mend undoes a cut.
func (n *Network) Mend(from, to int) error {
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

// CutPorts drops the TCP packets from one machine to another that have a port in [low, high], until mend is called.
func (n *Network) CutPorts(from, to, low, high int) (mend func() error, _ error) {
	change := func(verb string) (err error) {
		for _, end := range []string{"sport", "dport"} {
			err = errors.Join(err, runIP(fmt.Sprintf("-n %s rule %s to %s ipproto tcp %s %d-%d blackhole",
				n.Name(from), verb, n.Address(to), end, low, high)))
		}
		return err
	}
	return func() error { return change("del") }, change("add")
}

// ClosePorts makes a machine's TCP ports in [low, high] silent for all other ends, until open is called. The machine
// can still connect to those ports of the others.
func (n *Network) ClosePorts(machine, low, high int) (open func() error, _ error) {
	change := func(verb string) error {
		return runIP(fmt.Sprintf("-n %s rule %s ipproto tcp sport %d-%d blackhole", n.Name(machine), verb, low, high))
	}
	return func() error { return change("del") }, change("add")
}

// restoreCommand returns the command that lets the packets of a link arrive: through the shaper if the link is shaped,
// and otherwise directly.
func (n *Network) restoreCommand(from, to int) string {
	if n.shapes[[2]int{from, to}] {
		return n.neighborCommand(from, "neigh replace "+n.Address(to)+" lladdr "+shaperAddress+" nud permanent")
	}
	return n.neighborCommand(from, "neigh del "+n.Address(to))
}

// neighborCommand returns a command for the neighbor table of one end.
func (n *Network) neighborCommand(end int, command string) string {
	if end == Clients {
		return command + " dev " + n.Bridge()
	}
	return "-n " + n.Name(end) + " " + command + " dev eth0"
}

// runIP runs commands of iproute2 until one fails.
func runIP(commands ...string) error {
	for _, c := range commands {
		if err := run("ip", strings.Fields(c)...); err != nil {
			return err
		}
	}
	return nil
}

func run(program string, args ...string) error {
	_, err := output(program, args...)
	return err
}

func output(program string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), ipTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(out))
	}
	return string(out), nil
}
