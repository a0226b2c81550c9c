package sim

import (
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/leadership"
	"github.com/cairndb/cairn/shard"
)

// This file is a database that keeps the contract of shard.Storage. Each shard is a replicated log of etcd requests, so
// the usual workloads run on it.

// shardLog is immutable up to its length, so copies and messages share it.
type shardLog []*shardRecord

type shardRecord struct {
	epoch uint64
	op    *linearizability.Op // nil for the first record of an epoch
}

// shardDisk is the stored state of a copy.
type shardDisk struct {
	epoch   uint64 // accepted
	exists  bool
	partial bool
	source  *leadership.Position // of a partial copy: what its leader held; nil until it has answered
	log     shardLog
	synced  int // records that survive a crash
}

// shardCopy is a copy in a running database.
type shardCopy struct {
	*shardDisk
	db      *database
	shard   *shardInfo
	goal    shard.Copy
	leader  *shardLeader    // nil unless it leads at the accepted epoch
	pulls   map[uint64]pull // unanswered, by replica
	pulled  int             // number of its own latest pull; other answers are ignored
	staging shardLog        // a new copy that is being received
}

type shardLeader struct {
	open               bool
	first              int            // length of the log with the first record of the epoch
	acked              map[uint64]int // by replica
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
	// records per message; a follower that lacks more than two messages is copied again
	shardBatch = 8
	copyBatch  = 4 * shardBatch // records per message of a new copy
	// followers are copied again in every so many epochs, as in a database that cannot rewind
	recopyEpochs = 4
	pullRetry    = 400 * time.Millisecond // after a lost message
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

// common returns the length of the common prefix. Like a real database, it compares only positions.
func (l shardLog) common(o shardLog) int {
	n := min(len(l), len(o))
	for n > 0 && l[n-1].epoch != o[n-1].epoch {
		n--
	}
	return n
}

// accept durably refuses lower epochs, and ends their replication.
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
	c.pulled++
	l := c.leader
	if c.leader, c.staging = nil, nil; l != nil {
		for _, w := range l.waiters {
			w.done(&base.Ambiguous{Cause: errEpoch})
		}
	}
}

// fence returns what the copy holds. had reports that its replica has had a copy.
func (c *shardCopy) fence(epoch uint64, had bool) (leadership.Held, error) {
	switch err := c.accept(epoch); {
	case err != nil:
		return leadership.Held{}, err
	case !c.exists && had, c.partial && c.source == nil:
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
			first:     len(c.log) + 1,
			acked:     map[uint64]int{},
			responses: map[*shardRecord]proto.Message{},
			data:      engine.NewMem(),
			env:       eval.Env{Keyspace: base.KeyspaceDefault, Counters: eval.FirstCounters(), WantResponse: true},
		}
		c.apply(len(c.log))
		c.append(nil)
	}
	l := c.leader
	before := max(l.first, l.committed)
	c.await(func() bool { return c.quorum() >= before }, func(err error) {
		if l.open = err == nil; l.open {
			c.shard.onAcknowledged(c.log[:l.applied]) // any read would return it
		}
		done(err)
	})
}

func (c *shardCopy) confirm(goal shard.Copy, done func(error)) {
	if c.leader == nil || c.goal.Epoch != goal.Epoch || c.goal.Generation > goal.Generation {
		done(errEpoch)
		return
	}
	c.goal.Members, c.goal.Generation = goal.Members, goal.Generation
	before := c.leader.committed
	c.await(func() bool { return c.quorum() >= before }, done)
}

func (c *shardCopy) yield(epoch, to uint64, done func(error)) {
	l := c.leader
	if l == nil || c.epoch != epoch {
		done(errEpoch)
		return
	}
	l.open = false
	c.await(func() bool { return min(l.acked[to], l.committed) == len(c.log) }, done)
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
		c.db.later(c.db.n.descheduledFor(), func() {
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
	c.db.sync(func() {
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
	c.pulled++
	p, replica := pull{c, uint64(c.goal.Epoch), c.pulled, c.log}, c.goal.Replica
	c.db.later(pullRetry+4*c.db.n.w.plan.Network.Delay, func() {
		if c.pulled == p.number {
			c.pull()
		}
	})
	c.db.send(c.db.n.w.node(base.NodeID(c.goal.Leader.Node)), func(db *database) {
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
		if c.leader.acked[replica] = log.common(p.log); c.leader.acked[replica] < len(log) {
			delete(c.pulls, replica)
			c.db.send(p.from.db.n, func(*database) { p.from.db.sync(func() { p.from.receive(p, log, source) }) })
		}
	}
	c.advance()
}

// receive stores the next part of the leader's log. source is the leader's synced position.
func (c *shardCopy) receive(p pull, log shardLog, source leadership.Position) {
	if c.pulled != p.number {
		return
	}
	w, common := c.db.n.w, log.common(c.log)
	switch {
	case c.staging != nil && w.copyFailures > 0:
		w.count("shard copies failed halfway")
		c.stop()
		c.goal.Notify()
		return
	case c.staging != nil:
		if c.staging = log[:min(len(log), len(c.staging)+copyBatch)]; len(c.staging) == len(log) {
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
