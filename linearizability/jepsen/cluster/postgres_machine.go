package cluster

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/testnet"
)

// PostgresMachine is the part of a node that outlives its Cairn process: the PostgreSQL agent, the servers, and their
// disk.
// These processes are not children of the harness, which finds them by their network namespace.
type PostgresMachine struct {
	network  *testnet.Network
	index    int
	disk     string // mount point of the agent's directory
	onDevice bool   // the disk is on a block device, not in memory
}

// ProcessRole is a set of kinds of processes on a machine.
type ProcessRole uint8

// The roles of processes.
const (
	RoleAgent ProcessRole = 1 << iota
	RolePostmaster
	roleBackend // children of a postmaster, and tools such as pg_rewind

	RoleServer = RolePostmaster | roleBackend
	roleAny    = RoleAgent | RoleServer
)

const agentProgram = "cairn-postgres"

// PIDs returns the processes with one of the given roles.
func (m *PostgresMachine) PIDs(roles ProcessRole) (pids []int, err error) {
	pids, err = m.network.PIDs(m.index)
	return slices.DeleteFunc(pids, func(pid int) bool { return roleOf(pid)&roles == 0 }), err
}

// roleOf returns the role of a process. It returns 0 for Cairn, for commands of the harness, and for a process that has
// exited.
func roleOf(pid int) ProcessRole {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
	program, _, _ := strings.Cut(string(line), "\x00")
	switch name := filepath.Base(program); {
	case strings.HasPrefix(program, "postgres: "), strings.HasPrefix(name, "pg_"), name == "initdb":
		return roleBackend
	case name == "postgres":
		return RolePostmaster
	case name == agentProgram:
		return RoleAgent
	}
	return 0
}

// Signal sends a signal to the processes with the given roles, and returns them.
func (m *PostgresMachine) Signal(roles ProcessRole, s syscall.Signal) ([]int, error) {
	pids, err := m.PIDs(roles)
	for _, pid := range pids {
		_ = syscall.Kill(pid, s) // fails only if the process has exited
	}
	return pids, err
}

// SetPaused stops or continues the processes with the given roles, including those that they start meanwhile.
func (m *PostgresMachine) SetPaused(roles ProcessRole, stop bool) error {
	s := syscall.SIGCONT
	if stop {
		s = syscall.SIGSTOP
	}
	// Signal twice, to reach the children that were forked during the first pass.
	_, first := m.Signal(roles, s)
	_, second := m.Signal(roles, s)
	return errors.Join(first, second)
}

// End signals the processes with the given roles until none is left. Their parent must not restart them.
func (m *PostgresMachine) End(roles ProcessRole, s syscall.Signal) error {
	for start := time.Now(); ; {
		pids, err := m.Signal(roles, s)
		if err != nil || len(pids) == 0 {
			return err
		}
		if time.Since(start) > endTimeout {
			return fmt.Errorf("processes %v did not exit within %s after %s", pids, endTimeout, s)
		}
	}
}

// Remove deletes the files on the disk that match a pattern, except logs.
func (m *PostgresMachine) Remove(pattern string) error {
	paths, err := filepath.Glob(filepath.Join(m.disk, pattern))
	for _, path := range slices.DeleteFunc(paths, func(p string) bool { return filepath.Ext(p) == ".log" }) {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

func (m *PostgresMachine) tmpfs() Tmpfs { return Tmpfs{m.disk, diskBytes} }

// Device returns the block device below the machine's disk. It exists only with Config.BlockDevices.
func (m *PostgresMachine) Device() loopdisk.Disk {
	return loopdisk.Disk{Dir: m.disk, Scratch: m.disk + "-device"}
}

func (m *PostgresMachine) createDisk(onDevice bool) error {
	m.onDevice = onDevice
	if onDevice {
		return m.Device().Mount(diskBytes)
	}
	return errors.Join(os.Mkdir(m.disk, 0o755), m.tmpfs().mount(0 /* flags */, diskBytes))
}

// FillDisk leaves no free space, and returns the function that undoes that. A block device keeps its size.
func (m *PostgresMachine) FillDisk() (free func() error, _ error) {
	disk := m.tmpfs()
	if m.onDevice {
		return func() error { return os.RemoveAll(disk.ballast()) }, disk.AllocateRest()
	}
	return disk.Free, disk.fill()
}
