package jepsen

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
)

// machine is the part of a node that outlives its Cairn process: the PostgreSQL agent, the servers, and their disk.
// These processes are not children of the harness, which finds them by their network namespace.
type machine struct {
	namespace string
	disk      string // mount point of the agent's directory
	onDevice  bool   // the disk is on a block device, not in memory
}

// role is a set of kinds of processes on a machine.
type role uint8

const (
	roleAgent role = 1 << iota
	rolePostmaster
	roleBackend // children of a postmaster, and tools such as pg_rewind

	roleServer = rolePostmaster | roleBackend
	roleAny    = roleAgent | roleServer
)

const agentProgram = "cairn-postgres"

// sharedDir returns the directory for the files that the user postgres needs. The report directory will not do: that
// user may lack access to it, and its path may be too long for a Unix socket.
func (n *network) sharedDir() string { return filepath.Join(os.TempDir(), n.name+"-postgres") }

func (n *network) machine(i int) *machine {
	return &machine{namespace: n.namespace(i), disk: filepath.Join(n.sharedDir(), strconv.Itoa(i+1))}
}

// removeMachines kills all agents and servers, and removes their disks.
func (n *network) removeMachines() (err error) {
	if _, err := os.Stat(n.sharedDir()); errors.Is(err, os.ErrNotExist) {
		return nil
	}
	for i := range n.size {
		m := n.machine(i)
		err = errors.Join(err, m.end(roleAny, syscall.SIGKILL))
		// The disk may not be mounted. If it stays mounted, RemoveAll reports an error.
		_ = syscall.Unmount(m.disk, syscall.MNT_DETACH)
		_ = m.device().Unmount()
	}
	return errors.Join(err, os.RemoveAll(n.sharedDir()))
}

// pids returns the processes with one of the given roles.
func (m *machine) pids(roles role) (pids []int, err error) {
	out, err := ipOutput("netns pids " + m.namespace)
	if err != nil {
		return nil, err
	}
	for field := range strings.FieldsSeq(out) {
		if pid, err := strconv.Atoi(field); err == nil && roleOf(pid)&roles != 0 {
			pids = append(pids, pid)
		}
	}
	return pids, nil
}

// roleOf returns the role of a process. It returns 0 for Cairn, for commands of the harness, and for a process that has
// exited.
func roleOf(pid int) role {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
	program, _, _ := strings.Cut(string(line), "\x00")
	switch name := filepath.Base(program); {
	case strings.HasPrefix(program, "postgres: "), strings.HasPrefix(name, "pg_"), name == "initdb":
		return roleBackend
	case name == "postgres":
		return rolePostmaster
	case name == agentProgram:
		return roleAgent
	}
	return 0
}

// signal sends a signal to the processes with the given roles, and returns them.
func (m *machine) signal(roles role, s syscall.Signal) ([]int, error) {
	pids, err := m.pids(roles)
	for _, pid := range pids {
		_ = syscall.Kill(pid, s) // fails only if the process has exited
	}
	return pids, err
}

// setPaused stops or continues the processes with the given roles, including those that they start meanwhile.
func (m *machine) setPaused(roles role, stop bool) error {
	s := syscall.SIGCONT
	if stop {
		s = syscall.SIGSTOP
	}
	// Signal twice, to reach the children that were forked during the first pass.
	_, first := m.signal(roles, s)
	_, second := m.signal(roles, s)
	return errors.Join(first, second)
}

// end signals the processes with the given roles until none is left. Their parent must not restart them.
func (m *machine) end(roles role, s syscall.Signal) error {
	for start := time.Now(); ; {
		pids, err := m.signal(roles, s)
		if err != nil || len(pids) == 0 {
			return err
		}
		if time.Since(start) > endTimeout {
			return fmt.Errorf("processes %v did not exit within %s after %s", pids, endTimeout, s)
		}
	}
}

// remove deletes the files on the disk that match a pattern, except logs.
func (m *machine) remove(pattern string) error {
	paths, err := filepath.Glob(filepath.Join(m.disk, pattern))
	for _, path := range slices.DeleteFunc(paths, func(p string) bool { return filepath.Ext(p) == ".log" }) {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

func (m *machine) tmpfs() tmpfs { return tmpfs{m.disk, diskBytes} }

func (m *machine) device() loopdisk.Disk {
	return loopdisk.Disk{Dir: m.disk, Scratch: m.disk + "-device"}
}

func (m *machine) createDisk(onDevice bool) error {
	m.onDevice = onDevice
	if onDevice {
		return m.device().Mount(diskBytes)
	}
	return errors.Join(os.Mkdir(m.disk, 0o755), m.tmpfs().mount(0 /* flags */, diskBytes))
}

// fillDisk leaves no free space, and returns the function that undoes that. A block device keeps its size.
func (m *machine) fillDisk() (free func() error, _ error) {
	disk := m.tmpfs()
	if m.onDevice {
		return func() error { return os.RemoveAll(disk.ballast()) }, disk.allocateRest()
	}
	return disk.free, disk.fill()
}
