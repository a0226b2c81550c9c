package supervisor

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"syscall"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Check implements shard.Checker. It asks a follower's server for its position as a leader would, syncs a write, and
// runs the tests of an Inspector. It waits neither for the leader, nor for a server or a disk that hangs.
func (s *Storage) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	m, err := s.copyOf(id)
	if err != nil {
		return nil, err
	}
	v := m.view.Load()
	if !v.ledger.Exists {
		return nil, fmt.Errorf("this node has no copy of %s", m.name)
	}
	if !v.running() {
		found := slices.Concat(m.conditions(v), s.machine.Conditions())
		return found.With("stopped", shard.Unfit, "the server does not run: see "+m.logFile), nil
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	var address, write shard.Conditions
	var tests sync.WaitGroup
	tests.Go(func() { address = checkAddress(ctx, v) })
	tests.Go(func() { write = m.checkWrite(ctx) })
	tests.Go(func() { m.inspect(ctx) })
	machine := s.machine.Conditions()
	tests.Wait()
	return slices.Concat(m.conditions(m.view.Load()), machine, address, write), nil
}

func checkAddress(ctx context.Context, v view) (found shard.Conditions) {
	c := v.assignment
	self := slices.IndexFunc(c.Members, func(x shard.Member) bool { return x.Replica == c.Replica })
	if self < 0 || v.role != following || c.Mode.Upstream != "" || c.Members[self].Endpoint == "" {
		return nil
	}
	_, err := v.driver.PositionOf(ctx, c.Members[self])
	if err == nil {
		return nil
	}
	effect := shard.Unfit
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" && !errors.Is(err, syscall.ECONNREFUSED) {
		effect = shard.Degraded // a machine behind NAT may be unable to reach its own address
	}
	return found.With("unreachable", effect, "the server does not answer at its address: "+err.Error())
}

func (m *managedCopy) checkWrite(ctx context.Context) (found shard.Conditions) {
	if m.disks.Check() != nil { // the conditions report that, and another write would only pile up
		return nil
	}
	result := make(chan error, 1)
	go func() { result <- disk.CheckWrite(m.server.DataDir) }()
	select {
	case err := <-result:
		if err != nil { // even a volatile copy has to store a new epoch before it can lead
			return found.With("write", shard.Unfit, "a test write has failed: "+err.Error()+checkDirectory)
		}
		return nil
	case <-ctx.Done():
		effect := shard.Unfit
		if m.opts.Guarantees.Volatile { // only the promotion would wait for the disk
			effect = shard.Degraded
		}
		return found.With("write", effect, "a test write to "+m.server.DataDir+" has not ended in time: check the disk")
	}
}

// inspectRegularly keeps the findings current until ctx ends. An election has no time for tests.
func (m *managedCopy) inspectRegularly(ctx context.Context) {
	for tasks.Wait(ctx, tasks.Aligned(inspectInterval)) == nil {
		inspecting, cancel := context.WithTimeout(ctx, checkTimeout)
		m.inspect(inspecting)
		cancel()
	}
}

// inspect replaces the findings of an Inspector. If the inspection fails, the former findings remain.
func (m *managedCopy) inspect(ctx context.Context) {
	before := m.view.Load()
	inspector, ok := before.driver.(Inspector)
	if !ok || !before.running() || before.seenAt.IsZero() || before.silence.isBlocked {
		return
	}
	found, err := inspector.Inspect(ctx)
	if err != nil {
		return
	}
	m.view.Update(func(v *view) {
		if v.process == before.process && v.role == before.role {
			v.findings = found
		}
	})
	m.notifyOfChanges()
}
