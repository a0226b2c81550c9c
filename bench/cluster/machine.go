package cluster

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// Machine is a network namespace that simulates a machine. A bridge connects it to its peers and to this process.
type Machine struct {
	IP       string
	name     string // of the namespace, and of its link to the bridge
	bridgeIP string // the address of this process
}

// NewMachines creates n machines in the subnet 10.215.SUBNET.0/24. Only suites with a sandbox may call it, because
// nothing but the end of the sandbox removes the machines.
func NewMachines(ctx context.Context, subnet, n int) (machines []*Machine, err error) {
	bridge, prefix := fmt.Sprint("net", subnet), fmt.Sprintf("10.215.%d.", subnet)
	bridgeIP := prefix + "254"
	commands := []string{
		"link add " + bridge + " type bridge",
		"addr add " + bridgeIP + "/24 dev " + bridge,
		"link set " + bridge + " up",
	}
	for i := 1; i <= n; i++ {
		m := &Machine{IP: fmt.Sprint(prefix, i), name: fmt.Sprint(bridge, "m", i), bridgeIP: bridgeIP}
		machines = append(machines, m)
		commands = append(commands,
			"netns add "+m.name,
			"link add "+m.name+" type veth peer name eth0 netns "+m.name,
			"link set "+m.name+" master "+bridge+" up",
			"-n "+m.name+" addr add "+m.IP+"/24 dev eth0",
			"-n "+m.name+" link set lo up",
			"-n "+m.name+" link set eth0 up",
		)
	}
	for _, command := range commands {
		if err := Run(ctx, "ip", strings.Fields(command)...); err != nil {
			return nil, err
		}
	}
	return machines, nil
}

// Command returns a command that runs on the machine, or beside this process if m is nil.
func (m *Machine) Command(args ...string) *exec.Cmd {
	if m != nil {
		args = append([]string{"ip", "netns", "exec", m.name}, args...) // ip replaces itself with the program
	}
	return exec.Command(args[0], args[1:]...)
}

// Disconnect takes the machine's link down, for clients too.
func (m *Machine) Disconnect(ctx context.Context) error {
	return Run(ctx, "ip", "link", "set", m.name, "down")
}

// Reconnect reverts Disconnect.
func (m *Machine) Reconnect(ctx context.Context) error {
	return Run(ctx, "ip", "link", "set", m.name, "up")
}

// PIDs returns the processes of the machine, in ascending order.
func (m *Machine) PIDs(ctx context.Context) (pids []int, _ error) {
	output, err := Output(ctx, "ip", "netns", "pids", m.name)
	for field := range strings.FieldsSeq(string(output)) {
		if pid, err := strconv.Atoi(field); err == nil {
			pids = append(pids, pid)
		}
	}
	slices.Sort(pids)
	return pids, err
}

// Signal sends a signal to all processes of the machine, including those that are forked meanwhile.
func (m *Machine) Signal(ctx context.Context, sig syscall.Signal) error {
	signaled := map[int]bool{}
	for {
		pids, err := m.PIDs(ctx)
		before := len(signaled)
		for _, pid := range pids {
			if !signaled[pid] {
				_ = syscall.Kill(pid, sig) // the process may have ended
				signaled[pid] = true
			}
		}
		if len(signaled) == before {
			return err
		}
	}
}
