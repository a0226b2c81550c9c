package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// This file is a database that keeps the contract of shard.Storage. Each shard is a replicated log of etcd requests, so
// the usual workloads run on it.

// shardLog is the log of a shard. Existing elements are never modified, so copies and messages can share the slice.
type shardLog []*shardRecord

type shardRecord struct {
	epoch uint64
	op    *linearizability.Op // nil for the first record of an epoch
}

// shardDisk is the stored state of a copy.
type shardDisk struct {
	epoch   uint64 // highest epoch that the copy has accepted
	exists  bool
	partial bool // the copy is being built, and does not have all data yet
	// source is the leader's synced position when this partial copy began to receive data. It is nil until the leader
	// has answered.
	source *leadership.Position
	log    shardLog
	synced int // number of records that survive a crash
}

// shardCopy is a copy in a running database.
type shardCopy struct {
	*shardDisk
	database *database
	shard    *shardInfo
	goal     shard.Copy      // the role and members that the node last assigned
	leader   *shardLeader    // nil unless the copy leads at the accepted epoch
	pulls    map[uint64]pull // the followers' unanswered pulls, by replica id
	lastPull int             // number of this copy's latest pull; answers to earlier pulls are ignored
	staging  shardLog        // a new copy that is being received
}

// shardLeader is the state that a copy keeps while it leads.
type shardLeader struct {
	open               bool           // the leader accepts client requests
	epochStart         int            // length of the log after the epoch's first record
	acked              map[uint64]int // number of records that each replica has acknowledged
	committed, applied int
	data               *engine.Mem
	env                eval.Env
	responses          map[*shardRecord]proto.Message
	waiters            []shardWaiter
}

type shardWaiter struct {
	ready func() bool
	done  func(error)
}

// pull acknowledges a follower's log, and requests more.
type pull struct {
	from   *shardCopy
	epoch  uint64
	number int
	log    shardLog
}

const (
	// shardBatch is the number of records per message. A follower that lags by more than two messages gets a full copy.
	shardBatch = 8
	copyBatch  = 4 * shardBatch // records per message of a new copy
	// recopyEpochs imitates a database that cannot rewind: in every epoch that is a multiple of it, the followers get a
	// full copy.
	recopyEpochs = 4
	pullRetry    = 400 * time.Millisecond // time after which an unanswered pull is sent again
)

var (
	errEpoch     = errors.New("the copy has accepted a later epoch")
	errNotServed = errors.New("the copy does not serve")
	errCopyLost  = errors.New("the copy is lost")
)

func (l shardLog) position() leadership.Position {
	if len(l) == 0 {
		return leadership.Position{}
	}
	return leadership.Position{Epoch: l[len(l)-1].epoch, Offset: uint64(len(l))}
}

// commonPrefix returns the length of the common prefix. Like a real database, it compares only positions.
func (l shardLog) commonPrefix(o shardLog) int {
	n := min(len(l), len(o))
	for n > 0 && l[n-1].epoch != o[n-1].epoch {
		n--
	}
	return n
}

// accept durably records epoch, so that the copy refuses lower epochs, and stops their replication.
func (c *shardCopy) accept(epoch uint64) error {
	if epoch < c.epoch {
		return errEpoch
	}
	if epoch > c.epoch {
		c.epoch, c.synced = epoch, len(c.log)
		c.stop()
	}
	return nil
}

func (c *shardCopy) stop() {
	c.lastPull++
	l := c.leader
	c.leader, c.staging = nil, nil
	if l != nil {
		for _, w := range l.waiters {
			w.done(&base.Ambiguous{Cause: errEpoch})
		}
	}
}

// fence accepts epoch, and returns the position of the copy. hadCopy means that the replica has had data before, so a
// missing copy is lost rather than new.
func (c *shardCopy) fence(epoch uint64, hadCopy bool) (leadership.Held, error) {
	switch err := c.accept(epoch); {
	case err != nil:
		return leadership.Held{}, err
	case !c.exists && hadCopy, c.partial && c.source == nil:
		return leadership.Held{}, errCopyLost
	case c.partial:
		return leadership.Held{Position: *c.source}, nil
	}
	return leadership.Held{Position: c.log.position(), Whole: true}, nil
}

func (c *shardCopy) follow(goal shard.Copy) error {
	if err := c.accept(uint64(goal.Epoch)); err != nil {
		return err
	}
	c.stop()
	c.goal, c.exists, c.partial = goal, true, c.partial || goal.Lost
	c.pull()
	return nil
}

func (c *shardCopy) lead(goal shard.Copy, done func(error)) {
	if err := c.accept(uint64(goal.Epoch)); err != nil {
		done(err)
		return
	}
	c.goal, c.exists = goal, true
	if c.leader == nil {
		c.leader = &shardLeader{
			epochStart: len(c.log) + 1,
			acked:      map[uint64]int{},
			responses:  map[*shardRecord]proto.Message{},
			data:       engine.NewMem(),
			env:        eval.Env{Keyspace: base.KeyspaceDefault, Counters: eval.FirstCounters(), WantResponse: true},
		}
		c.apply(len(c.log))
		c.append(nil)
	}
	l := c.leader
	before := max(l.epochStart, l.committed)
	c.await(func() bool { return c.quorum() >= before }, func(err error) {
		l.open = err == nil
		if l.open {
			c.shard.onAcknowledged(c.log[:l.applied]) // from now on, reads may return these records
		}
		done(err)
	})
}

// confirm adopts the members of goal, and calls done when a quorum of them has all committed records.
func (c *shardCopy) confirm(goal shard.Copy, done func(error)) {
	if c.leader == nil || c.goal.Epoch != goal.Epoch || c.goal.Generation > goal.Generation {
		done(errEpoch)
		return
	}
	c.goal.Members, c.goal.Generation = goal.Members, goal.Generation
	before := c.leader.committed
	c.await(func() bool { return c.quorum() >= before }, done)
}

// yield stops serving, and calls done when the whole log is committed and the successor has acknowledged it.
func (c *shardCopy) yield(epoch, successor uint64, done func(error)) {
	l := c.leader
	if l == nil || c.epoch != epoch {
		done(errEpoch)
		return
	}
	l.open = false
	c.await(func() bool { return min(l.acked[successor], l.committed) == len(c.log) }, done)
}

func (c *shardCopy) serves() bool { return c.leader != nil && c.leader.open && c.goal.Leads() }

// serve executes a request of a client.
func (c *shardCopy) serve(op *linearizability.Op, reply func(proto.Message, error)) {
	if !c.serves() {
		reply(nil, errNotServed)
		return
	}
	l := c.leader
	c.shard.checkServing(c)
	if req, ok := op.Request.(*pb.RangeRequest); ok {
		c.database.later(c.database.node.descheduledFor(), func() {
			if c.leader != l || !c.serves() {
				reply(nil, errNotServed)
				return
			}
			c.shard.onAcknowledged(c.log[:l.applied])
			reply(eval.Range(l.data, &l.env, req))
		})
		return
	}
	c.append(op)
	log := c.log
	c.await(func() bool { return l.committed >= len(log) }, func(err error) {
		if err == nil {
			c.shard.onAcknowledged(log)
		}
		reply(l.responses[log[len(log)-1]], err)
	})
}

// append adds a record, and sends it to the followers before it is synced.
func (c *shardCopy) append(op *linearizability.Op) {
	c.log = append(c.log, &shardRecord{c.epoch, op})
	c.shard.checkAppend(c)
	l, end := c.leader, len(c.log)
	c.database.sync(func() {
		if c.leader == l {
			c.synced = max(c.synced, end)
			c.advance()
		}
	})
	c.answerPulls()
}

func (c *shardCopy) await(ready func() bool, done func(error)) {
	c.leader.waiters = append(c.leader.waiters, shardWaiter{ready, done})
	c.advance()
}

// quorum returns the number of records that the leader and enough members have synced.
func (c *shardCopy) quorum() int {
	c.leader.acked[c.goal.Replica] = c.synced
	return min(c.synced, int(c.goal.Committed(func(m shard.Member) uint64 {
		return uint64(c.leader.acked[m.Replica])
	})))
}

// advance applies the committed records, and completes the calls that waited for them.
func (c *shardCopy) advance() {
	l := c.leader
	l.committed = max(l.committed, c.quorum())
	c.apply(l.committed)
	l.waiters = slices.DeleteFunc(l.waiters, func(w shardWaiter) bool {
		ready := w.ready()
		if ready {
			w.done(nil)
		}
		return ready
	})
}

func (c *shardCopy) apply(end int) {
	for l := c.leader; l.applied < end; l.applied++ {
		r := c.log[l.applied]
		if r.op == nil {
			continue
		}
		data, _ := encodeCommand(r.op.Request, 0)
		cmd, b := &kvpb.Command{}, l.data.NewIndexedBatch()
		err := proto.Unmarshal(data, cmd)
		if err == nil {
			l.responses[r], err = eval.Apply(b, &l.env, cmd)
		}
		if err := errors.Join(err, b.CommitNoSync()); err != nil {
			panic(err) // the workloads send valid requests
		}
	}
}

func (c *shardCopy) pull() {
	c.lastPull++
	p, replica := pull{c, uint64(c.goal.Epoch), c.lastPull, c.log}, c.goal.Replica
	c.database.later(pullRetry+4*c.database.node.world.plan.Network.Delay, func() {
		if c.lastPull == p.number {
			c.pull()
		}
	})
	c.database.send(c.database.node.world.node(base.NodeID(c.goal.Leader.Node)), func(db *database) {
		leader := db.copies[c.shard.number]
		leader.pulls[replica] = p
		leader.answerPulls()
	})
}

func (c *shardCopy) answerPulls() {
	if c.leader == nil {
		return
	}
	for _, replica := range sortedKeys(c.pulls) {
		p, log, source := c.pulls[replica], c.log, c.log[:c.synced].position()
		if p.epoch != c.epoch {
			continue
		}
		c.leader.acked[replica] = log.commonPrefix(p.log)
		if c.leader.acked[replica] < len(log) {
			delete(c.pulls, replica)
			c.database.send(p.from.database.node, func(*database) {
				p.from.database.sync(func() { p.from.receive(p, log, source) })
			})
		}
	}
	c.advance()
}

// receive stores the next part of the leader's log. source is the leader's synced position.
func (c *shardCopy) receive(p pull, log shardLog, source leadership.Position) {
	if c.lastPull != p.number {
		return
	}
	w, common := c.database.node.world, log.commonPrefix(c.log)
	switch {
	case c.staging != nil && w.copyFailures > 0:
		w.count("shard copies failed halfway")
		c.stop()
		c.goal.Notify()
		return
	case c.staging != nil:
		c.staging = log[:min(len(log), len(c.staging)+copyBatch)]
		if len(c.staging) == len(log) {
			w.count("shard copies built")
			c.log, c.staging, c.partial, c.source = slices.Clip(log), nil, false, nil
		}
	case c.partial || len(log)-common > 2*shardBatch || p.epoch%recopyEpochs == 0 && c.log.position().Epoch < p.epoch:
		c.staging = log[:1] // an old copy stays until the new one is whole
		if len(c.log) == 0 {
			c.partial, c.source = true, &source
		}
	default:
		if common < len(c.log) {
			w.count("shard copies rewound")
		}
		c.log = slices.Concat(c.log[:common], log[common:min(len(log), common+shardBatch)])
	}
	c.synced = len(c.log)
	c.shard.checkStored(c, p.epoch)
	c.pull()
}
