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
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

// part is a set of the kinds of processes on a machine. The tester knows which ones it has started, and all others in
// the machine's network namespace belong to the server.
type part = rig.Role

const node, agent, server, everything = rig.Node, rig.Agent, rig.Server, rig.All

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

	process *rig.Process // nil before the first start
	killed  bool         // the tester has ended the process
}

// hasRefusedStore reports whether the exit of a process may be that of a node that refuses its store. A database that
// embeds its node chooses the exit code.
func (s *service) hasRefusedStore() bool {
	code := s.process.Wait().ExitCode()
	return s.part == node && code == exitNeedsOperator || s.part == node|agent && code > 0
}

func (m *machine) store() string { return filepath.Join(m.nodeDisk.Dir, "store") }

// has reports whether the tester starts a process of a kind on the machine.
func (m *machine) has(p part) bool {
	return slices.ContainsFunc(m.services, func(s *service) bool { return s.part&p != 0 })
}

// start starts the services that are not running. It describes those that have exited without a reason.
func (m *machine) start() (exits []string, _ error) {
	for _, s := range m.services {
		if s.process.Running() {
			continue
		}
		switch {
		case s.process == nil || s.killed || m.diskFailed:
		case m.storeDamaged && s.hasRefusedStore():
			m.storeDamaged, s.killed = false, true
			if err := m.replace(); err != nil {
				return exits, err
			}
			return m.start()
		default:
			exits = append(exits, fmt.Sprintf("the %s of %s has ended by itself: %s",
				s.name, m.Name, s.process.Wait()))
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
	args = append(m.network.Enter(m.index), args...)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = m.Etc
	process, err := rig.Start(cmd, m.logs+s.name+".log")
	if err != nil {
		return err
	}
	s.process, s.killed = process, false
	return nil
}

// servicePIDs returns the latest process of each service. All services must have been started.
func (m *machine) servicePIDs() (pids []int) {
	for _, s := range m.services {
		pids = append(pids, s.process.PID())
	}
	return pids
}

// matcher returns a function that reports whether a process of the machine belongs to some parts.
func (m *machine) matcher(parts part) func(pid int) bool {
	started := map[int]part{}
	for _, s := range m.services {
		if s.process.Running() {
			started[s.process.PID()] = s.part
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
		if s.part&parts != 0 { // it may not have entered the namespace yet
			s.process.Signal(sig)
		}
	}
	return m.network.Signal(m.index, sig, match)
}

// kill ends processes. It stops them first, so that none reacts to the death of another.
func (m *machine) kill(parts part) error {
	var victims []*service
	for _, s := range m.services {
		if s.part&parts != 0 && s.process.Running() {
			s.killed = true
			victims = append(victims, s)
		}
	}
	if err := errors.Join(m.signal(parts, syscall.SIGSTOP), m.signal(parts, syscall.SIGKILL)); err != nil {
		return err
	}
	for _, s := range victims {
		s.process.Wait()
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
