package sim

import (
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
)

// This file runs the database of a machine: either inside the node's process, or in a separate process, the storage
// agent. The node's store.Lender sends the agent rights, each of which allows it to serve one shard while the node
// holds that shard's lease.

// storage is the part of a machine that belongs to the database.
type storage struct {
	database        *database   // nil while the database is down
	disks           []shardDisk // indexed by shard number, as is claims
	claims          []shardClaim
	rights          agentwire.Rights // the lease file, which outlives the agent
	replicationCuts int              // number of active faults that cut the database's replication
}

// database is one run of the database, from its start until it is killed.
type database struct {
	node           *node
	copies         []*shardCopy
	session        *agentSession
	pauses         int      // number of active faults that pause the agent
	deferredEvents []func() // events that arrived while the agent was paused
}

// agentLink is the node's end of the agent protocol.
type agentLink struct {
	process *process
	lender  *store.Lender
	session *agentSession // nil while detached
}

// agentSession is one connection between a node and its agent.
type agentSession struct {
	database *database
	requests int
	pending  bool // the last request has no answer yet
}

// socketDelay is the mean delay of a message between the processes of a machine.
const socketDelay = 100 * time.Microsecond

var errDetached = errors.New("the agent is not attached")

// startDatabase starts the database, unless it runs.
func (n *node) startDatabase() {
	if n.database != nil {
		return
	}
	n.rights.Clear()
	n.database = &database{node: n}
	for i, s := range n.world.shards {
		n.database.copies = append(n.database.copies, &shardCopy{
			shardDisk: &n.disks[i],
			database:  n.database,
			shard:     s,
			pulls:     map[uint64]pull{},
		})
		s.checkStored(n.database.copies[i], n.disks[i].epoch)
	}
}

// killDatabase ends the database, which loses its unsynced records.
func (n *node) killDatabase() {
	n.database = nil
	for i := range n.disks {
		d := &n.disks[i]
		d.log = slices.Clip(d.log[:d.synced])
	}
	if p := n.process; p != nil && p.agent != nil {
		s := p.agent.session
		p.later(socketDelay, func() { p.agent.detach(s) })
	}
}

// do runs f as an event of the database. It drops f if the database has ended, and delays f while the database is
// paused.
func (db *database) do(f func()) {
	switch {
	case db == nil || db.node.database != db:
	case !db.node.world.plan.Agents:
		db.node.process.do(f)
	case db.pauses > 0:
		db.deferredEvents = append(db.deferredEvents, f)
	default:
		f()
	}
}

func (db *database) later(d time.Duration, f func()) {
	db.node.world.queue.put(db.node.world.now+d, func() { db.do(f) })
}

// sync calls f after a sync of the machine's disk.
func (db *database) sync(f func()) {
	n := db.node
	if n.slow.syncStalls > 0 {
		db.later(pullRetry, func() { db.sync(f) })
		return
	}
	db.later((n.world.plan.Disk.Sync+exponential(n.rand, n.world.plan.Disk.Jitter))*n.slow.factor(), f)
}

// send sends a replication message.
func (db *database) send(to *node, arrive func(*database)) {
	if db.node.replicationCuts+to.replicationCuts == 0 {
		db.node.world.net.send(db.node.index, to.index, classBulk, messageBytes, func() {
			to.database.do(func() { arrive(to.database) })
		})
	}
}

// call runs handle in the database on the node's machine. It then calls done once in the node's process, with the reply
// or with a timeout error.
func (p *process) call(timeout time.Duration, handle func(db *database, reply func(error)), done func(error)) {
	ended := false
	end := func(err error) {
		if !ended {
			ended = true
			done(err)
		}
	}
	db, session := p.node.database, (*agentSession)(nil)
	if p.agent != nil {
		session = p.agent.session
		if session == nil {
			p.later(0, func() { end(errDetached) })
			return
		}
		db = session.database
	}
	p.node.world.queue.put(p.node.world.now+timeout, func() {
		if !ended {
			p.do(func() { end(errDeadline) })
		}
	})
	db.later(socketDelay, func() {
		if db.session == session {
			handle(db, func(err error) { p.later(exponential(p.node.rand, socketDelay), func() { end(err) }) })
		}
	})
}

// attach starts a session as soon as the agent runs.
func (a *agentLink) attach() {
	db := a.process.node.database
	if db == nil || db.pauses > 0 {
		a.process.later(2*base.RetryMin, a.attach)
		return
	}
	a.session = &agentSession{database: db}
	db.session = a.session
	db.node.rights.Clear()
	a.lender.OnAttached()
	a.lend()
}

func (a *agentLink) detach(s *agentSession) {
	if s == nil || a.session != s {
		return
	}
	a.process.node.world.count("agents detached")
	a.process.node.world.tracef("%s detaches its agent", a.process.node.id)
	a.session = nil
	a.lender.OnDetached()
	for _, s := range a.process.shards {
		s.onStorageEnded()
	}
	a.process.later(base.RetryMin, a.attach)
}

// lendIfDue sends changes of the rights without waiting for the next renewal.
func (a *agentLink) lendIfDue() {
	if a != nil && a.session != nil && !a.session.pending && len(a.lender.Due()) > 0 {
		<-a.lender.Due()
		a.lend()
	}
}

// lend sends the current rights to the agent, and schedules their renewal. A failed request detaches the agent.
func (a *agentLink) lend() {
	s, w := a.session, a.process.node.world
	req, renewIn := a.lender.Next()
	s.requests++
	s.pending = true
	number, renewAt := s.requests, w.now+renewIn
	a.process.call(leadership.LoanTimeout, func(db *database, reply func(error)) {
		db.node.rights.Apply(req)
		for _, s := range w.shards {
			s.checkRightEnded(db.node)
		}
		reply(nil)
	}, func(err error) {
		if err != nil || a.session != s {
			a.detach(s)
			return
		}
		s.pending = false
		a.lender.OnAnswered()
		a.process.later(max(0, renewAt-w.now), func() {
			if a.session == s && s.requests == number {
				a.lend()
			}
		})
	})
}
