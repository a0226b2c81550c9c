package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/linearizability/instrument/hook"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// The checks of this file look inside the nodes, through package hook. They see a bug even if no client does, because
// it heals by chance.

// IsMember reports whether a process is a node of the cluster under test, and not of one that a chore has restored.
func IsMember(p virtual.Process) bool { return slices.Contains(p.Args(), "--join") }

// Callers names the innermost functions of the product that have led to the call, innermost first.
func Callers() string {
	const product, shown = "github.com/cairndb/cairn/", 5
	var names []string
	stack := make([]uintptr, 48)
	frames := runtime.CallersFrames(stack[:runtime.Callers(2, stack)])
	for more := true; more && len(names) < shown; {
		var f runtime.Frame
		f, more = frames.Next()
		if strings.HasPrefix(f.Function, product) && !strings.HasPrefix(f.Function, product+"linearizability") {
			names = append(names, fmt.Sprint(path.Base(f.Function), ":", f.Line))
		}
	}
	return strings.Join(names, " < ")
}

// leaseAudit checks that no two nodes hold the leader lease of a range at the same moment of true time. An overlap can
// begin only when a lease is published or its support is extended, so it checks after each of these events.
type leaseAudit struct {
	cluster   *Cluster
	stores    map[any]*auditedStore
	leases    map[uint64][]auditedLease // by range
	contested map[uint64]bool           // the ranges with more than one element in leases
}

// auditedStore relates the clock of a store to the true time: it has shown clock at the true time sampled.
type auditedStore struct {
	process virtual.Process
	clock   int64
	sampled time.Duration
}

type auditedLease struct {
	store *auditedStore
	until func() int64
}

func (c *Cluster) auditLeases() {
	a := &leaseAudit{c, map[any]*auditedStore{}, map[uint64][]auditedLease{}, map[uint64]bool{}}
	hook.OnLease, hook.OnSupport = a.onLease, a.onSupport
}

func (a *leaseAudit) store(key any) *auditedStore {
	if a.stores[key] == nil {
		// Until a peer answers, only the endless lease of a sole voter can be valid.
		a.stores[key] = &auditedStore{process: a.cluster.Config.World.Current(), clock: math.MaxInt64 / 2}
	}
	return a.stores[key]
}

func (a *leaseAudit) onLease(key any, id uint64, until func() int64) {
	s := a.store(key)
	a.leases[id] = slices.DeleteFunc(a.leases[id], func(l auditedLease) bool { return l.store == s })
	if until != nil && IsMember(s.process) {
		a.leases[id] = append(a.leases[id], auditedLease{s, until})
	}
	a.check(id)
}

func (a *leaseAudit) onSupport(key any, now int64) {
	s := a.store(key)
	s.clock, s.sampled = now, a.cluster.Config.World.Elapsed()
	for id := range a.contested {
		a.check(id)
	}
}

func (a *leaseAudit) check(id uint64) {
	a.leases[id] = slices.DeleteFunc(a.leases[id], func(l auditedLease) bool { return l.store.process.Ended() })
	if len(a.leases[id]) < 2 {
		delete(a.contested, id)
		return
	}
	a.contested[id] = true
	var holders []string
	now := a.cluster.Config.World.Elapsed()
	for _, l := range a.leases[id] {
		passed := now - l.store.sampled
		if a.cluster.clockFaults.Load() {
			passed += passed / 20 // the clock may run fast by 5 %
		}
		if l.until() > l.store.clock+int64(passed) {
			holders = append(holders, l.store.process.Machine().Name)
		}
	}
	if len(holders) > 1 {
		delete(a.leases, id) // one report is enough
		// A hook must not lock.
		go a.cluster.RecordViolation("leader leases do not overlap",
			"r%d: %v hold its lease after %s", id, holders, now)
	}
}

// signal describes a channel that wakes a loop.
type signal struct {
	process  virtual.Process
	position string // of a statement that sends on the channel
}

func (c *Cluster) recordSignals() {
	c.signals = map[chan<- struct{}]signal{}
	hook.OnSignal = func(channel chan<- struct{}, position string) {
		if _, known := c.signals[channel]; !known {
			c.signals[channel] = signal{c.Config.World.Current(), position}
		}
	}
}

// CheckNoMissedSignal wakes every sleeping loop of an idle cluster without a reason. A loop that then changes a range
// or the database had work of which it was not notified.
func (c *Cluster) CheckNoMissedSignal(ctx context.Context) error {
	world, found := c.Config.World, map[string]error{}
	signalled := map[signal]bool{} // a timer may start work at any time, and that work wakes other loops
	hook.OnSignal = func(channel chan<- struct{}, _ string) { signalled[c.signals[channel]] = true }
	hook.OnCall = func(contract hook.Contract, name string) hook.Fault {
		changes := contract == hook.Write || contract == hook.Storage && name != "Status"
		if s := (signal{world.Current(), world.WokenBy()}); changes && s.position != "" && !signalled[s] {
			found[s.position] = fmt.Errorf("%s: a needless signal from %s has led to %s",
				s.process.Machine().Name, s.position, Callers())
		}
		return nil
	}
	defer func() { hook.OnCall, hook.OnSignal = nil, nil }()
	for channel, s := range c.signals {
		if !s.process.Ended() {
			world.Wake(channel, s.position)
		}
	}
	Sleep(ctx, c.ScaleTimeout(time.Second))
	return errors.Join(slices.Collect(maps.Values(found))...)
}
