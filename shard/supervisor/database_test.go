package supervisor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// This file simulates a database with a primary and replicas. Its servers keep their logs in real files. Its driver
// fails the test if the kit breaks a promise of the interface Driver. world.mu guards all state.

// dataFile is in Server.DataDir, and has one line for each entry.
const dataFile = "log"

// latency is the duration of each request to a server.
const latency = time.Millisecond

// entry is a record of the log. The first record of an epoch has the key "-".
type entry struct {
	epoch      shard.Epoch
	key, value string
}

// server is a process of the database.
type server struct {
	machine *machine
	readyAt time.Time // when it has loaded its data
	exited  chan struct{}
	status  error // nil after an orderly exit

	suspended, busy bool  // it does not answer
	deadlocked      bool  // it neither answers nor works
	hasWritten      bool  // the command that keeps it busy cannot be interrupted
	finished        int64 // if it is not 0, a busy server answers with a BusyError
	work            uint64
	positionLost    bool
	needsRestart    bool

	log     []entry
	primary bool
	stream  *stream // that the server sends; it outlasts Detach
	source  *stream // that the server receives
	cloneAt time.Time
	cloning bool // until cloneAt
}

// stream is the replication of one epoch.
type stream struct {
	leader    *server
	agent     *agentRun // which has promoted the leader, and supplies its lease
	copy      shard.Copy
	first     uint64            // the offset of the epoch's first record
	acked     map[string]uint64 // by address
	committed uint64
}

// driver implements Driver, and its optional interfaces.
type driver struct {
	agent  *agentRun
	server Server
	closed bool
	calls  int // that are running
}

var (
	errDown     = errors.New("connection refused")
	errDiskFull = errors.New("no space left on device")
)

func (d *driver) Command(orderly bool) (*exec.Cmd, error) {
	m := d.agent.machine
	defer m.world.lock()()
	m.require(!orderly || m.server == nil || m.server.status == nil || !m.stored().hasRecords(),
		"Command was told of an orderly stop after a crash")
	m.require(disk.Exists(d.server.DataDir), "DataDir does not exist")
	m.toldOrderly = orderly
	return &exec.Cmd{}, nil
}

func (d *driver) Observe(ctx context.Context) (o Observation, _ error) {
	err := d.call(ctx, func(s *server) error {
		o = Observation{
			Position:     s.position(),
			Primary:      s.primary,
			Streaming:    s.isConnected() && !s.cloning && !s.machine.cannotStream,
			Cloning:      s.cloning,
			Bytes:        int64(len(s.log)),
			PositionLost: s.positionLost,
			NeedsRestart: s.needsRestart,
			Fault:        s.machine.fault,
			Acked:        map[string]uint64{},
		}
		if s.positionLost {
			o.Position = shard.Position{}
		}
		for address, m := range s.machine.world.machines {
			if f := m.server; f != nil && s.stream != nil && f.source == s.stream && f.isConnected() && !f.cloning {
				o.Acked[address] = s.stream.acked[address]
			}
		}
		return nil
	})
	return o, err
}

func (d *driver) Detach(ctx context.Context) error {
	return d.call(ctx, func(s *server) error {
		s.primary, s.source, s.cloning = false, nil, false
		return nil
	})
}

func (d *driver) Follow(ctx context.Context, c shard.Copy, at shard.Position) (leaderAt shard.Position, _ error) {
	err := d.call(ctx, func(s *server) error {
		m := s.machine
		m.require(!s.primary && (s.source == nil || s.source.copy.Epoch == c.Epoch), "Follow precedes Detach")
		m.require(s.source != nil || s.positionLost || at == s.position(), "Follow was told the position %v", at)
		m.require(m.ledgerFails || m.stored().Epoch == c.Epoch, "Follow precedes the record of its epoch")
		if m.refuses {
			return tasks.Refuse("the versions differ")
		}
		leader, err := m.reach(c.Leader)
		if err != nil {
			return err
		}
		if !leader.primary || leader.stream.copy.Epoch != c.Epoch || leader.stream.copy.GroupID != c.GroupID {
			return errors.New("that server does not lead")
		}
		leaderAt = leader.position()
		if s.source == leader.stream {
			return nil
		}
		diverged := !isPrefix(s.log, leader.log)
		if diverged {
			if err := d.server.SetAside("diverged records", s.saveTo); err != nil {
				return err
			}
		}
		s.stream, s.source = nil, leader.stream
		s.cloning = diverged || s.positionLost || len(s.log) == 0
		s.cloneAt = time.Now().Add(m.cloneTime)
		return nil
	})
	return leaderAt, err
}

func (d *driver) Lead(ctx context.Context, c shard.Copy, at shard.Position) error {
	return d.call(ctx, func(s *server) error {
		m, w := s.machine, s.machine.world
		stored, term := m.stored(), [2]uint64{c.GroupID, uint64(c.Epoch)}
		m.require(!s.primary && s.source == nil, "Lead precedes Detach")
		m.require(s.positionLost || at == s.position(), "Lead was told the position %v", at)
		m.require(stored.Epoch == c.Epoch && !stored.New && (stored.Unverified || !c.Mode.Async),
			"Lead precedes its record: got %+v", stored)
		if w.Fencing == shard.FencingWatchdog && s.stream != nil && s.stream.copy.Epoch == c.Epoch {
			m.require(c.HasLease(), "a second promotion without a lease")
			s.primary = true
			return nil
		}
		m.require(!w.promoted[term], "a second promotion at epoch %d", c.Epoch)
		w.promoted[term] = true
		s.primary, s.positionLost = true, false
		s.stream = &stream{leader: s, agent: d.agent, copy: c, acked: map[string]uint64{}}
		if !c.Mode.Async {
			s.append(entry{epoch: c.Epoch, key: "-", value: "-"})
			s.stream.first = uint64(len(s.log))
		}
		if m.promotionFails {
			m.fault = cmp.Or(m.fault, m.hiddenFault)
			return errors.New("the answer was lost")
		}
		return nil
	})
}

func (d *driver) SetMembers(ctx context.Context, c shard.Copy) error {
	return d.call(ctx, func(s *server) error {
		s.stream.copy = c
		return nil
	})
}

func (d *driver) PositionOf(ctx context.Context, member shard.Member) (shard.Position, error) {
	m := d.agent.machine
	if err := tasks.Wait(ctx, latency); err != nil {
		return shard.Position{}, err
	}
	defer m.world.lock()()
	m.world.replicate()
	s, err := m.reach(member)
	if err != nil {
		return shard.Position{}, err
	}
	return s.position(), nil
}

func (d *driver) Interrupt(context.Context) error {
	m := d.agent.machine
	defer m.world.lock()()
	switch s := m.server; {
	case d.agent.isDead() || !s.runs() || !s.busy || s.finished == 0:
		return errors.New("no command can be interrupted")
	case s.hasWritten:
		return ErrUninterruptible
	}
	m.server.busy = false
	return nil
}

func (d *driver) Inspect(context.Context) (shard.Conditions, error) {
	defer d.agent.machine.world.lock()()
	return d.agent.machine.findings, nil
}

func (d *driver) Close() {
	m := d.agent.machine
	defer m.world.lock()()
	m.require(!d.closed, "a driver was closed twice")
	d.closed = true
	d.agent.openDrivers--
}

// call sends a request to the server.
func (d *driver) call(ctx context.Context, request func(*server) error) error {
	m := d.agent.machine
	m.world.do(func() {
		d.calls++
		m.require(d.calls == 1 && !d.closed, "a driver was called concurrently, or after Close")
	})
	defer m.world.do(func() { d.calls-- })
	if err := tasks.Wait(ctx, latency); err != nil {
		return err
	}
	return tasks.Poll(ctx, func() (bool, error) {
		defer m.world.lock()()
		switch s := m.server; {
		case d.agent.isDead() || !s.runs():
			return false, errDown
		case s.busy && s.finished != 0:
			return false, BusyError{Finished: s.finished}
		case s.suspended || s.busy || s.deadlocked:
			return false, nil
		case time.Now().Before(s.readyAt) && m.reportsLoading:
			done := m.loadTime - time.Until(s.readyAt)
			return false, LoadingError{Progress{Done: int64(done), Total: int64(m.loadTime)}}
		case time.Now().Before(s.readyAt):
			s.work++
			return false, errors.New("the server loads its data")
		}
		m.world.replicate()
		return true, request(m.server)
	})
}

// Put writes as a client does. Only a module reads the lease.
func (m *machine) Put(ctx context.Context, _ shard.ID, key, value string) error {
	var st *stream
	var offset uint64
	return tasks.Poll(ctx, func() (bool, error) {
		defer m.world.lock()()
		s := m.server
		if !s.serves() || st != nil && st != s.stream {
			return false, errors.New("the server does not serve")
		}
		if st == nil {
			st = s.stream
			s.append(entry{epoch: st.copy.Epoch, key: key, value: value})
			offset = uint64(len(s.log))
		}
		m.world.replicate()
		return st.copy.Mode.Async || st.committed >= offset, nil
	})
}

func (m *machine) Get(_ context.Context, _ shard.ID, key string) (value string, _ error) {
	defer m.world.lock()()
	s := m.server
	if !s.serves() {
		return "", errors.New("the server does not serve")
	}
	m.world.replicate()
	for i, e := range s.log {
		if e.key == key && (s.stream.copy.Mode.Async || uint64(i) < s.stream.committed) {
			value = e.value
		}
	}
	return value, nil
}

// replicate delivers all records that are due.
func (w *world) replicate() {
	for address, m := range w.machines {
		s := m.server
		if s == nil || !s.isConnected() || m.lags || s.cloning && time.Now().Before(s.cloneAt) {
			continue
		}
		st := s.source
		if s.cloning {
			s.log, s.cloning, s.positionLost = nil, false, false
			s.sync(os.O_TRUNC, nil /* entries */)
		}
		s.append(st.leader.log[len(s.log):]...)
		st.acked[address] = uint64(len(s.log))
		st.commit()
	}
}

// commit advances the offset that a majority has, and remembers the writes up to there.
func (st *stream) commit() {
	committed := st.copy.Committed(func(member shard.Member) uint64 {
		if member.Replica == st.copy.Replica {
			return uint64(len(st.leader.log))
		}
		return st.acked[addressOf(member, testShard)]
	})
	for ; committed >= st.first && st.committed < committed; st.committed++ {
		if e := st.leader.log[st.committed]; e.epoch == st.copy.Epoch {
			st.leader.machine.world.committed[e.key] = true
		}
	}
}

// reach returns the server of another member, if that answers.
func (m *machine) reach(member shard.Member) (*server, error) {
	other := m.world.machines[addressOf(member, testShard)]
	if other == nil || m.isCut || other.isCut || !other.server.answers() {
		return nil, errDown
	}
	return other.server, nil
}

func (s *server) runs() bool {
	if s == nil {
		return false
	}
	select {
	case <-s.exited:
		return false
	default:
		return true
	}
}

func (s *server) answers() bool {
	return s.runs() && !s.suspended && !s.busy && !s.deadlocked && !time.Now().Before(s.readyAt)
}

func (s *server) serves() bool {
	return s.answers() && s.primary &&
		(s.machine.world.Fencing == shard.FencingWatchdog || !s.stream.agent.isDead() && s.stream.copy.Leads())
}

func (s *server) isConnected() bool {
	st := s.source
	return st != nil && st.leader.stream == st && s.answers() && st.leader.answers() &&
		!s.machine.isCut && !st.leader.machine.isCut
}

func (s *server) position() shard.Position {
	if len(s.log) == 0 {
		return shard.Position{}
	}
	return shard.Position{Epoch: s.log[len(s.log)-1].epoch, Offset: uint64(len(s.log))}
}

func (s *server) append(entries ...entry) {
	if len(entries) == 0 {
		return
	}
	s.log = append(s.log, entries...)
	s.sync(os.O_APPEND, entries)
	if s.primary {
		s.stream.commit()
	}
}

// sync writes entries to the data file of a durable database.
func (s *server) sync(flag int, entries []entry) {
	if m := s.machine; !m.world.Volatile {
		err := writeEntries(m.dataDir(), flag, entries)
		m.require(err == nil, "the files of a running server are gone: %v", err)
	}
}

func (s *server) saveTo(dir string) error {
	if s.machine.saveFails {
		return errDiskFull
	}
	return writeEntries(dir, os.O_TRUNC, s.log)
}

// terminate is the reaction to SIGTERM. A server that cannot save its data ignores the signal.
func (s *server) terminate() {
	s.suspended = false
	if s.runs() && !s.busy && !s.machine.savesSlowly && s.saveTo(s.machine.dataDir()) == nil {
		s.exit(nil)
	}
}

func (s *server) exit(status error) {
	if s.runs() {
		s.status = status
		close(s.exited)
		s.machine.world.noteDestroyed(s.log)
	}
}

func isPrefix(log, of []entry) bool { return len(log) <= len(of) && slices.Equal(log, of[:len(log)]) }

func writeEntries(dir string, flag int, entries []entry) error {
	file, err := os.OpenFile(filepath.Join(dir, dataFile), os.O_WRONLY|os.O_CREATE|flag, 0o600)
	if err != nil {
		return err
	}
	var text []byte
	for _, e := range entries {
		text = fmt.Appendln(text, e.epoch, e.key, e.value)
	}
	_, err = file.Write(text)
	return errors.Join(err, file.Close())
}

func readEntries(dir string) (log []entry, _ error) {
	text, err := os.ReadFile(filepath.Join(dir, dataFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for line := range strings.Lines(string(text)) {
		var e entry
		if _, err := fmt.Sscan(line, &e.epoch, &e.key, &e.value); err != nil {
			return nil, err
		}
		log = append(log, e)
	}
	return log, err
}
