package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/lending"
	"github.com/cairndb/cairn/node/store"
)

// This file runs the database of a machine: inside the node's process, or as a storage agent to which the product's
// lender lends leases.

// storage is the part of a machine that belongs to the database.
type storage struct {
	db     *database // nil if down
	disks  []shardDisk
	claims []shardClaim
	rights agentwire.Rights // the lease file, which outlives the agent
	cuts   int              // number of active faults that cut its replication
}

// database is one run of the database.
type database struct {
	n       *node
	copies  []*shardCopy
	session *agentSession
	pauses  int
	frozen  []func()
}

// agentLink is the node's end of the agent protocol.
type agentLink struct {
	p       *process
	lender  *store.Lender
	session *agentSession // nil while detached
}

type agentSession struct {
	db       *database
	requests int
	pending  bool // the last request has no answer yet
}

// socketDelay is the mean delay of a message between the processes of a machine.
const socketDelay = 100 * time.Microsecond

var errDetached = errors.New("the agent is not attached")

// startDatabase starts the database, unless it runs.
func (n *node) startDatabase() {
	if n.db != nil {
		return
	}
	n.rights.Clear()
	n.db = &database{n: n}
	for i, s := range n.w.shards {
		n.db.copies = append(n.db.copies, &shardCopy{
			shardDisk: &n.disks[i],
			db:        n.db,
			shard:     s,
			pulls:     map[uint64]pull{},
		})
		s.checkStored(n.db.copies[i], n.disks[i].epoch)
	}
}

// killDatabase ends the database, which loses its unsynced records.
func (n *node) killDatabase() {
	n.db = nil
	for i := range n.disks {
		d := &n.disks[i]
		d.log = slices.Clip(d.log[:d.synced])
	}
	if p := n.process; p != nil && p.agent != nil {
		s := p.agent.session
		p.later(socketDelay, func() { p.agent.detach(s) })
	}
}

// do is process.do for the database.
func (db *database) do(f func()) {
	switch {
	case db == nil || db.n.db != db:
	case !db.n.w.plan.Agents:
		db.n.process.do(f)
	case db.pauses > 0:
		db.frozen = append(db.frozen, f)
	default:
		f()
	}
}

func (db *database) later(d time.Duration, f func()) {
	db.n.w.queue.put(db.n.w.now+d, func() { db.do(f) })
}

// sync calls f after a sync of the machine's disk.
func (db *database) sync(f func()) {
	n := db.n
	if n.slow.syncStalls > 0 {
		db.later(pullRetry, func() { db.sync(f) })
		return
	}
	db.later((n.w.plan.Disk.Sync+exponential(n.rand, n.w.plan.Disk.Jitter))*n.slow.factor(), f)
}

// send sends a replication message.
func (db *database) send(to *node, arrive func(*database)) {
	if db.n.cuts+to.cuts == 0 {
		db.n.w.net.send(db.n.i, to.i, classBulk, 64, func() { to.db.do(func() { arrive(to.db) }) })
	}
}

// call calls the database from its node, and done once with the result.
func (p *process) call(timeout time.Duration, at func(db *database, reply func(error)), done func(error)) {
	ended := false
	end := func(err error) {
		if !ended {
			ended = true
			done(err)
		}
	}
	db, session := p.n.db, (*agentSession)(nil)
	if p.agent != nil {
		if session = p.agent.session; session == nil {
			p.later(0, func() { end(errDetached) })
			return
		}
		db = session.db
	}
	p.n.w.queue.put(p.n.w.now+timeout, func() {
		if !ended {
			p.do(func() { end(errDeadline) })
		}
	})
	db.later(socketDelay, func() {
		if db.session == session {
			at(db, func(err error) { p.later(exponential(p.n.rand, socketDelay), func() { end(err) }) })
		}
	})
}

// attach starts a session as soon as the agent runs.
func (a *agentLink) attach() {
	db := a.p.n.db
	if db == nil || db.pauses > 0 {
		a.p.later(2*base.RetryMin, a.attach)
		return
	}
	a.session = &agentSession{db: db}
	db.session = a.session
	db.n.rights.Clear()
	a.lender.OnAttached()
	a.lend()
}

func (a *agentLink) detach(s *agentSession) {
	if s == nil || a.session != s {
		return
	}
	a.p.n.w.count("agents detached")
	a.p.n.w.tracef("%s detaches its agent", a.p.n.id)
	a.session = nil
	a.lender.OnDetached()
	for _, s := range a.p.shards {
		s.onStorageEnded()
	}
	a.p.later(base.RetryMin, a.attach)
}

// lendIfDue sends changes of the rights without waiting for the next renewal.
func (a *agentLink) lendIfDue() {
	if a != nil && a.session != nil && !a.session.pending && len(a.lender.Due()) > 0 {
		<-a.lender.Due()
		a.lend()
	}
}

func (a *agentLink) lend() {
	s, w := a.session, a.p.n.w
	req, renewIn := a.lender.Next()
	s.requests++
	s.pending = true
	number, renewAt := s.requests, w.now+renewIn
	a.p.call(lending.Timeout, func(db *database, reply func(error)) {
		db.n.rights.Apply(req)
		for _, s := range w.shards {
			s.checkEntitled(db.n)
		}
		reply(nil)
	}, func(err error) {
		if err != nil || a.session != s {
			a.detach(s)
			return
		}
		s.pending = false
		a.lender.OnAnswered()
		a.p.later(max(0, renewAt-w.now), func() {
			if a.session == s && s.requests == number {
				a.lend()
			}
		})
	})
}
