package faulttest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/internal/testnet"
)

// part is a set of the kinds of processes on a machine.
type part int

const (
	node part = 1 << iota
	agent
	server
	everything = node | agent | server
)

// machine runs the processes of a Machine, as its service manager would.
type machine struct {
	Machine
	index, site    int
	network        *testnet.Network
	logs           string // the prefix of the paths of its logs
	disk, nodeDisk loopdisk.Disk
	services       []*service

	diskFailed   bool // during the present fault; processes may then exit
	storeDamaged bool // during the present fault; the node may then refuse to start
	isNewNode    bool // during the present fault; its node replaces one whose store is lost
}

// service is a process that the tester starts.
type service struct {
	name    string
	part    part
	command func(Machine) ([]string, error)

	cmd    *exec.Cmd     // nil before the first start
	exited chan struct{} // closed when cmd has exited
	killed bool          // the tester has ended cmd
}

func (s *service) isRunning() bool {
	select {
	case <-s.exited:
		return false
	default:
		return s.cmd != nil
	}
}

func (m *machine) store() string { return filepath.Join(m.nodeDisk.Dir, "store") }

// has reports whether the tester starts a process of a kind on the machine.
func (m *machine) has(p part) bool {
	return slices.ContainsFunc(m.services, func(s *service) bool { return s.part == p })
}

// start starts the services that are not running. It describes those that have exited without a reason.
func (m *machine) start() (exits []string, _ error) {
	for _, s := range m.services {
		if s.isRunning() {
			continue
		}
		switch {
		case s.cmd == nil || s.killed || m.diskFailed:
		case s.part == node && m.storeDamaged && s.cmd.ProcessState.ExitCode() == exitNeedsOperator:
			m.storeDamaged, s.killed = false, true
			if err := m.replace(); err != nil {
				return exits, err
			}
			return m.start()
		default:
			exits = append(exits, fmt.Sprintf("the %s of %s has ended by itself: %s",
				s.name, m.Name, s.cmd.ProcessState))
		}
		if err := m.startService(s); err != nil {
			return exits, fmt.Errorf("start the %s of %s: %w", s.name, m.Name, err)
		}
	}
	return exits, nil
}

func (m *machine) startService(s *service) error {
	args, err := s.command(m.Machine)
	if err != nil {
		return err
	}
	log, err := os.OpenFile(m.logs+s.name+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }() // only the child writes to it
	args = append(m.network.Enter(m.index), args...)
	cmd, exited := exec.Command(args[0], args[1:]...), make(chan struct{})
	cmd.Dir, cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = m.Etc, log, log, platform.DependentChild()
	if err := cmd.Start(); err != nil {
		return err
	}
	s.cmd, s.exited, s.killed = cmd, exited, false
	go func() {
		_ = cmd.Wait() // start reads cmd.ProcessState
		close(exited)
	}()
	return nil
}

// servicePIDs returns the latest process of each service. All services must have been started.
func (m *machine) servicePIDs() (pids []int) {
	for _, s := range m.services {
		pids = append(pids, s.cmd.Process.Pid)
	}
	return pids
}

// matcher returns a function that reports whether a process of the machine belongs to some parts.
func (m *machine) matcher(parts part) func(pid int) bool {
	started := map[int]part{}
	for _, s := range m.services {
		if s.isRunning() {
			started[s.cmd.Process.Pid] = s.part
		}
	}
	return func(pid int) bool {
		if p, ok := started[pid]; ok {
			return parts&p != 0
		}
		return parts&server != 0
	}
}

// serverPIDs may be called while the services change, so it recognizes them by their parent.
func (m *machine) serverPIDs() []int {
	pids, _ := m.network.PIDs(m.index) // fails only after the end of the cluster
	return slices.DeleteFunc(pids, func(pid int) bool { return parentOf(pid) == os.Getpid() })
}

// parentOf returns the parent of a process, or 0 if the process has exited.
func parentOf(pid int) (parent int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(status), "\nPPid:")
	_, _ = fmt.Sscan(rest, &parent)
	return parent
}

func (m *machine) signal(parts part, sig syscall.Signal) error {
	match := m.matcher(parts)
	for _, s := range m.services {
		if s.part&parts != 0 && s.isRunning() { // it may not have entered the namespace yet
			_ = s.cmd.Process.Signal(sig) // fails only if the process has exited
		}
	}
	return m.network.Signal(m.index, sig, match)
}

// kill ends processes. It stops them first, so that none reacts to the death of another.
func (m *machine) kill(parts part) error {
	var victims []*service
	for _, s := range m.services {
		if s.part&parts != 0 && s.isRunning() {
			s.killed = true
			victims = append(victims, s)
		}
	}
	if err := errors.Join(m.signal(parts, syscall.SIGSTOP), m.signal(parts, syscall.SIGKILL)); err != nil {
		return err
	}
	for _, s := range victims {
		<-s.exited
	}
	return nil
}

// replace empties the machine, and makes its next node replace the present one.
func (m *machine) replace() error {
	m.isNewNode = true
	return errors.Join(m.kill(everything), m.remove("*"), os.RemoveAll(m.store()))
}

// remove deletes the files that match a pattern below Dir.
func (m *machine) remove(pattern string) error {
	m.saveLogs()
	paths, err := filepath.Glob(filepath.Join(m.Dir, pattern))
	for _, path := range paths {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

// saveLogs copies the files below Dir that are named like logs, and that are text.
func (m *machine) saveLogs() {
	_ = filepath.WalkDir(m.Dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || filepath.Ext(path) != ".log" {
			return nil
		}
		text, _ := os.ReadFile(path) // the logs only help with debugging
		if len(text) == 0 || slices.Contains(text[:min(len(text), sniffBytes)], 0) {
			return nil
		}
		name := m.logs + "disk" + strings.ReplaceAll(strings.TrimPrefix(path, m.Dir), "/", "-")
		if saved, _ := os.ReadFile(name); !strings.HasPrefix(string(text), string(saved)) {
			_ = os.Rename(name, fmt.Sprint(name, ".", len(saved))) // the file has been replaced since
		}
		_ = os.WriteFile(name, text, 0o644)
		return nil
	})
}
