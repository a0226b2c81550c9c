package health

import (
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Machine looks for faults that affect all copies of an agent, and each new one. It is safe for concurrent use.
type Machine struct {
	// Directory is the agent's directory.
	Directory string
	// Programs is optional, and returns the paths of the server's program. One of them must be executable.
	Programs func() []string
	// OverdueAfter is supervisor.Config.UnresponsiveAfter.
	OverdueAfter time.Duration

	mu        sync.Mutex
	found     shard.Conditions // by the latest inspection that has ended
	startedAt time.Time        // of the running inspection; zero if there is none
}

// Conditions returns shard.Vitals.Conditions. It inspects the machine, but waits only briefly for a disk that hangs.
func (m *Machine) Conditions() shard.Conditions {
	if ended := m.startInspection(); ended != nil {
		select {
		case <-ended:
		case <-time.After(tasks.Tick):
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.startedAt.IsZero() && time.Since(m.startedAt) > m.OverdueAfter {
		return m.found.With("disk-hung", shard.Unfit, "the disk of "+m.Directory+" or of the program does not answer")
	}
	return m.found
}

// startInspection returns a channel that is closed when the inspection has ended, or nil if one is still running.
func (m *Machine) startInspection() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.startedAt.IsZero() {
		return nil
	}
	m.startedAt = time.Now()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		found := m.inspect()
		m.mu.Lock()
		defer m.mu.Unlock()
		m.found, m.startedAt = found, time.Time{}
	}()
	return ended
}

func (m *Machine) inspect() (found shard.Conditions) {
	const writeOK = 2 // W_OK of access(2)
	if err := syscall.Access(m.Directory, writeOK); err != nil {
		found = append(found, shard.Condition{
			Kind:   "directory",
			Effect: shard.Unfit,
			Text:   "the agent cannot write to " + m.Directory + ": " + err.Error(),
			Remedy: "check the mount, and the owner",
		})
	}
	if m.Programs == nil {
		return found
	}
	if paths := m.Programs(); len(paths) > 0 && !slices.ContainsFunc(paths, isExecutable) {
		found = append(found, shard.Condition{
			Kind:   "program",
			Effect: shard.Unfit,
			Text:   "no server would start, because " + paths[0] + " is missing or not executable",
			Remedy: "install it again",
		})
	}
	return found
}

func isExecutable(path string) bool {
	_, err := exec.LookPath(path)
	return err == nil
}
