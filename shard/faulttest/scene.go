package faulttest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

// scene is the cluster during one fault. Its methods are the steps of which faults consist. Each step records how it
// is undone, except that the recovery starts all processes that are not running.
type scene struct {
	*cluster
	layout // of shard 0, before the fault
	ctx    context.Context
	loads  []*load       // by shard
	begin  time.Duration // outages count from this time
	hit    []*machine    // the target of the fault

	cutRules map[portRule]struct{}
	undo     []func() error
	problems []string // the violations that steps have found
	err      error    // the first step that has failed
}

// target names machines by their role.
type target string

const (
	leader   target = "leader"
	neighbor target = "neighbor" // a follower at the leader's site
	follower target = "follower" // one at another site
	other    target = "other"    // a second follower at another site
	witness  target = "witness"
	all      target = "all"
)

// find returns the machines of a target. There may be none.
func (s *scene) find(t target) []*machine {
	isNear := func(m *machine) bool { return m.site == s.leader.site }
	far := slices.DeleteFunc(slices.Clone(s.followers), isNear)
	var candidates []*machine
	switch t {
	case all:
		return s.machines
	case leader:
		candidates = []*machine{s.leader}
	case neighbor:
		candidates = slices.DeleteFunc(slices.Clone(s.followers), func(m *machine) bool { return !isNear(m) })
	case follower:
		candidates = far
	case other:
		candidates = far[min(1, len(far)):]
	case witness:
		candidates = s.witnesses
	}
	return candidates[:min(1, len(candidates))]
}

// siteOf returns all machines at the site of a machine.
func (s *scene) siteOf(m *machine) []*machine {
	return slices.DeleteFunc(slices.Clone(s.machines), func(o *machine) bool { return o.site != m.site })
}

func (s *scene) must(err error) { s.err = cmp.Or(s.err, err) }

func (s *scene) wait(d time.Duration) {
	if !rig.Sleep(s.ctx, d) {
		s.must(s.ctx.Err())
	}
}

// later records a step that ends a fault, and returns it, so that the fault can also end earlier.
func (s *scene) later(undo func() error) func() {
	once := sync.OnceValue(undo)
	s.undo = append(s.undo, once)
	return func() { s.must(once()) }
}

// kill ends processes on all machines at the same moment.
func (s *scene) kill(parts part, machines []*machine) {
	for _, m := range machines {
		s.must(m.signal(parts, syscall.SIGSTOP))
	}
	for _, m := range machines {
		s.must(m.kill(parts))
	}
}

// crash kills all processes of some machines, and discards the data that their kernels have not delivered yet.
func (s *scene) crash(machines []*machine) {
	s.kill(everything, machines)
	for _, m := range machines {
		s.must(s.network.DropConnections(m.index))
	}
}

func (s *scene) start(machines []*machine) {
	for _, m := range machines {
		s.must(s.startMachine(m))
	}
}

func (s *scene) stop(parts part, machines []*machine) {
	for _, m := range machines {
		s.must(m.signal(parts, syscall.SIGSTOP))
		s.later(func() error { return m.signal(parts, syscall.SIGCONT) })
	}
}

// serverParents returns the server processes of a machine that have children.
func serverParents(m *machine) []int {
	pids := m.serverPIDs()
	return slices.DeleteFunc(slices.Clone(pids), func(pid int) bool {
		isChild := func(o int) bool { return parentOf(o) == pid }
		return slices.Contains(pids, parentOf(pid)) || !slices.ContainsFunc(pids, isChild)
	})
}

func (s *scene) killServerParents(machines []*machine) {
	for _, m := range machines {
		for _, pid := range serverParents(m) {
			_ = syscall.Kill(pid, syscall.SIGKILL) // fails only if the process has exited
		}
	}
}

// link is one direction between two ends of the network.
type link struct{ from, to int }

// links returns the links from some machines to others.
func links(from, to []*machine) (all []link) {
	for _, a := range from {
		for _, b := range to {
			if a != b {
				all = append(all, link{a.index, b.index})
			}
		}
	}
	return all
}

func bothWays(a, b []*machine) []link { return append(links(a, b), links(b, a)...) }

func (s *scene) cut(links []link) {
	for _, l := range links {
		s.must(s.network.Cut(l.from, l.to))
		s.later(func() error { return s.network.Mend(l.from, l.to) })
	}
}

func (s *scene) isolate(machines []*machine) { s.cut(bothWays(machines, s.machines)) }

func (s *scene) unplug(machines []*machine) {
	s.isolate(machines)
	for _, m := range machines {
		s.cut([]link{{m.index, testnet.Clients}, {testnet.Clients, m.index}})
	}
}

// cutPorts cuts the connections to count ports from first on.
func (s *scene) cutPorts(links []link, first, count int) (mend func()) {
	var mends []func()
	for _, l := range links {
		if _, isCut := s.cutRules[portRule{l, first}]; isCut {
			continue
		}
		undo, err := s.network.CutPorts(l.from, l.to, first, first+count-1)
		s.must(err)
		s.cutRules[portRule{l, first}] = struct{}{}
		mends = append(mends, s.later(func() error {
			delete(s.cutRules, portRule{l, first})
			return undo()
		}))
	}
	return func() {
		for _, mend := range mends {
			mend()
		}
	}
}

// portRule identifies a rule of cutPorts. The kernel refuses to add a rule twice.
type portRule struct {
	link
	first int
}

func (s *scene) cutDatabase(machines []*machine) (mend func()) {
	return s.cutPorts(bothWays(machines, s.machines), s.cfg.Port, databasePorts)
}

// lagFollower keeps the latest writes from a follower. The caller ends the lag.
func (s *scene) lagFollower() (end func()) {
	end = s.cutDatabase(s.find(follower))
	s.must(s.awaitWrites(s.now()+leaseTime, s.cfg.MaxOutage))
	return end
}

// diskOf selects one of a machine's disks.
type diskOf func(*machine) loopdisk.Disk

func databaseDisk(m *machine) loopdisk.Disk { return m.disk }
func nodeDisk(m *machine) loopdisk.Disk     { return m.nodeDisk }

func (s *scene) hang(disk diskOf, machines []*machine) {
	for _, m := range machines {
		m.diskFailed = true
		resume, err := disk(m).Hang()
		s.must(err)
		if err == nil {
			s.later(resume)
		}
	}
}

func (s *scene) fillDisk(machines []*machine) {
	for _, m := range machines {
		m.diskFailed = true
		ballast := filepath.Join(m.disk.Dir, "ballast")
		s.later(func() error { return os.RemoveAll(ballast) })
		s.must(loopdisk.Fill(ballast))
	}
	if s.cfg.UseDisk != nil {
		ctx, cancel := context.WithTimeout(s.ctx, slowTimeout)
		defer cancel()
		s.cfg.UseDisk(ctx, s.leader.Machine)
	}
}

// losePower cuts the links before it kills, because a kernel without power closes no connection.
func (s *scene) losePower(machines []*machine) {
	for _, m := range machines {
		s.must(m.signal(everything, syscall.SIGSTOP))
	}
	for _, m := range machines {
		m.saveLogs()
		s.must(errors.Join(m.disk.LosePower(), m.nodeDisk.LosePower()))
		s.later(func() error { return errors.Join(m.disk.Recover(), m.nodeDisk.Recover(), os.MkdirAll(m.Dir, 0o755)) })
	}
	s.unplug(machines)
	s.crash(machines)
}

// deleteData stops the agents meanwhile, so that they start no server on a directory that is half deleted. An agent
// that is its own server is restarted instead.
func (s *scene) deleteData(machines []*machine) {
	victims := server
	if !s.hasServer() {
		victims = agent
	}
	for _, m := range machines {
		s.must(m.signal(agent, syscall.SIGSTOP))
	}
	s.kill(victims, machines)
	for _, m := range machines {
		if found, _ := filepath.Glob(filepath.Join(m.Dir, s.cfg.Data)); len(found) == 0 && m.has(agent) {
			s.must(fmt.Errorf("Config.Data: %q matches nothing in %s", s.cfg.Data, m.Dir))
		}
		s.must(errors.Join(m.remove(s.cfg.Data), m.signal(agent, syscall.SIGCONT)))
	}
	s.start(machines)
}

func (s *scene) hasServer() bool { return s.cfg.Server != nil || len(s.leader.serverPIDs()) > 0 }

// restartAfter restarts machines at once, so that they take part in the election. It changes their files in between.
func (s *scene) restartAfter(machines []*machine, change func(*machine) error) {
	s.crash(machines)
	for _, m := range machines {
		s.must(change(m))
	}
	s.start(machines)
}

func (s *scene) replaceDisk(machines []*machine) {
	s.restartAfter(machines, func(m *machine) error { return m.remove("*") })
}

func (s *scene) replaceNodeDisk(machines []*machine) {
	s.restartAfter(machines, func(m *machine) error {
		m.storeDamaged = true
		return os.RemoveAll(m.store())
	})
}

// snapshot takes snapshots, and lets the clients write more. rollBack then restarts the machines from the snapshots.
func (s *scene) snapshot(machines []*machine, disks ...diskOf) (rollBack func()) {
	for _, m := range machines {
		for _, disk := range disks {
			s.must(disk(m).Snapshot())
		}
	}
	s.must(s.awaitWrites(s.now(), s.cfg.MaxOutage))
	s.wait(snapshotAge)
	s.begin = s.now() // writes had to wait for the snapshots
	return func() {
		s.restartAfter(machines, func(m *machine) (err error) {
			m.saveLogs()
			for _, disk := range disks {
				m.storeDamaged = m.storeDamaged || disk(m) == m.nodeDisk
				err = errors.Join(err, disk(m).RollBack())
			}
			return err
		})
	}
}

// leaveStaleCopies lets the followers' site miss writes, and then leaves only that site and the witness. The witness
// restarts, so that only its disk knows which copies are stale.
func (s *scene) leaveStaleCopies() {
	stale := s.siteOf(s.find(follower)[0])
	s.kill(everything, stale)
	s.must(s.awaitWrites(s.now()+leaseTime, s.cfg.MaxOutage))
	s.kill(everything, append(s.siteOf(s.leader), s.witnesses...))
	s.start(append(stale, s.witnesses...))
}

func (s *scene) switchOver(times int) {
	for current, i := s.layout, 0; i < times && s.err == nil; i++ {
		from := current.leader
		s.log.Info("switchover begins", "from", from.Name)
		if s.cairn == nil {
			s.must(await(s.ctx, s.cfg.MaxOutage, func(ctx context.Context) error {
				return s.cfg.Manager.Switch(ctx, from.Machine)
			}))
		} else {
			to := s.cairn.nodeName(current.followers[i%len(current.followers)])
			s.must(s.cairn.command(s.ctx, from, s.cfg.MaxOutage, "shard", "transfer", Group+"/0", "--to", to))
		}
		if s.err != nil {
			return
		}
		s.must(await(s.ctx, recoveryTimeout, func(ctx context.Context) error {
			layouts, err := s.layouts(ctx)
			if err != nil {
				return err
			} else if layouts[0].leader == from {
				return fmt.Errorf("%s still leads after a switchover", from.Name)
			}
			current = layouts[0]
			return nil
		}))
		s.must(s.awaitWrites(s.now(), recoveryTimeout))
	}
}

func (s *scene) members() []*machine {
	return slices.Concat([]*machine{s.leader}, s.followers, s.witnesses)
}

// spareFor returns a machine at the same site that has no member of the shard, or nil.
func (s *scene) spareFor(m *machine) *machine {
	for _, spare := range s.siteOf(m) {
		if !slices.Contains(s.members(), spare) {
			return spare
		}
	}
	return nil
}

// move starts to move the member on a machine to a spare. The recovery includes the end of the move.
func (s *scene) move(from *machine) {
	to := s.spareFor(from)
	var nodes []string
	for _, m := range s.members() {
		if m == from {
			m = to
		}
		nodes = append(nodes, s.cairn.nodeName(m))
	}
	s.must(s.cairn.command(s.ctx, s.leader, s.cfg.MaxOutage,
		"shard", "move", Group+"/0", "--to", strings.Join(nodes, ","), "--yes"))
	s.undo = slices.Insert(s.undo, 0, func() error {
		return await(s.ctx, recoveryTimeout, func(ctx context.Context) error {
			if err := s.startMachines(); err != nil {
				return err
			}
			layouts, err := s.layouts(ctx)
			if err == nil && slices.Contains((&scene{layout: layouts[0]}).members(), from) {
				return fmt.Errorf("the member on %s has not moved to %s", from.Name, to.Name)
			}
			return err
		})
	})
}

// startChore runs a chore until the fault ends, and returns when the disturbance is in effect. A chore that fails also
// fails the fault, which would otherwise pass without having been tried.
func (s *scene) startChore(chore Chore) {
	copies := []Machine{s.leader.Machine, s.find(follower)[0].Machine}
	for _, m := range s.followers {
		if m != copies[1].machine {
			copies = append(copies, m.Machine)
		}
	}
	ctx, cancel := context.WithCancel(s.ctx)
	started, done := make(chan struct{}), make(chan error, 1)
	go func() { done <- chore.Do(ctx, copies, sync.OnceFunc(func() { close(started) })) }()
	stop := s.later(func() error {
		cancel()
		if err := <-done; err != nil {
			return fmt.Errorf("the chore %s has failed: %w", chore.Name, err)
		}
		return nil
	})
	select {
	case <-started:
		return
	case err := <-done:
		done <- err
	case <-time.After(ChoreTime):
	}
	select {
	case <-started: // the chore has also ended
	default:
		stop()
		s.must(fmt.Errorf("the chore %s has not started its disturbance", chore.Name))
	}
}
