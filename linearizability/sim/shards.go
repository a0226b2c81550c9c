package sim

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// shardServer stands in for node/shards for one shard: it carries out the steps of the product's
// meta/shards/leadership.
type shardServer struct {
	process *process
	shard   *shardInfo
	claim   *shardClaim
	core    leadership.Copy
	serving leadership.Right // zero unless the copy leads
	removed bool             // the replica was removed, but its data is not deleted yet

	queued, busy bool // a step is queued, or in progress
	stepNumber   int  // increases when a step ends or is canceled, so that late results are ignored
	term         uint64
	leads        bool

	successor        base.ReplicaID
	handOverDeadline base.Instant // when the hand-over to successor is abandoned
}

// shardClaim is a node's durable record of a copy, like metapb.ShardCopy.
type shardClaim struct {
	lastCaller base.ReplicaID // last replica that used the copy, or 0 if there is no data
	lastAcked  base.ReplicaID // last replica whose copy may have acknowledged writes
}

const (
	shardGroup = "db"
	// firstShardRange is the range id of the first shard. Each shard has its own keyspace, which is numbered like its
	// range.
	firstShardRange = 50
	shardRetry      = 50 * time.Millisecond
	shardTimeout    = 3 * time.Second // limits calls to the database, and hand-overs
)

// addShards prepares the shards of a process whose store has not started yet.
func (p *process) addShards() {
	for i, s := range p.node.world.shards {
		p.shards = append(p.shards, &shardServer{process: p, shard: s, claim: &p.node.claims[i]})
	}
	if p.node.world.plan.Agents {
		p.agent = &agentLink{process: p, lender: p.store.NewLender(shardGroup)}
	}
}

func (p *process) startShards() {
	p.node.startDatabase()
	if p.agent != nil {
		p.later(between(p.node.rand, 0, base.RetryMax), p.agent.attach)
	}
	for _, s := range p.shards {
		s.removed = !p.store.Has(s.shard.id)
		s.wake()
	}
}

// shardOf returns the server of a range, or nil if the range is not a shard.
func (p *process) shardOf(id base.RangeID) *shardServer {
	if id < firstShardRange || int(id-firstShardRange) >= len(p.shards) {
		return nil
	}
	return p.shards[id-firstShardRange]
}

// OnApplied implements store.ApplyObserver.
func (p *process) OnApplied(a store.Applied) {
	if s := p.shardOf(a.Range); s != nil {
		s.wake()
	}
}

func (s *shardServer) onReplicaChanged(c *raftgroup.StateChange) {
	leads := c.Role == raftgroup.Leader && !c.Destroyed
	if leads {
		s.shard.onElected(c.Term)
	}
	s.removed = s.removed || c.Destroyed
	if c.Destroyed || s.term != c.Term || s.leads != leads {
		s.term, s.leads, s.handOverDeadline = c.Term, leads, 0
		s.cancel()
	}
	s.wake()
}

func (s *shardServer) onStorageEnded() {
	s.core.OnRestarted()
	s.cancel()
	s.wake()
}

func (s *shardServer) cancel() {
	s.stepNumber++
	s.busy = false
	s.setServing(leadership.Right{})
}

func (s *shardServer) setServing(r leadership.Right) {
	s.serving = r
	if s.process.agent != nil && r.Epoch != 0 {
		s.process.agent.lender.Grant(s.shard.id, r)
	} else if s.process.agent != nil {
		s.process.agent.lender.Revoke(s.shard.id)
	}
}

func (s *shardServer) wake() {
	if !s.queued {
		s.queued = true
		s.process.later(passDelay, s.step)
	}
}

// facts returns the replica's state as input for meta/shards/leadership. ok is false if the node has no initialized
// replica.
func (s *shardServer) facts() (f leadership.Facts, ok bool) {
	st, ok := s.process.store.State(s.shard.id)
	view := s.process.store.View(s.shard.id)
	if !ok || view == nil {
		return f, false
	}
	f = leadership.Facts{
		Descriptor: view.Descriptor,
		Replica:    st.Replica,
		Term:       st.Term,
	}
	f.Leads, f.Campaigns = leadership.Standing(&st, view.Descriptor, view.AppliedIndex, view.AppliedTerm)
	if s.process.store.Now() < s.handOverDeadline {
		f.Successor = s.successor
	}
	for _, r := range f.Descriptor.Replicas {
		if f.Leads && !s.process.store.SupportedBy(base.NodeID(r.NodeId)) {
			f.Down = append(f.Down, base.ReplicaID(r.ReplicaId))
		}
	}
	return f, true
}

func (s *shardServer) step() {
	s.queued = false
	f, ok := s.facts()
	if s.removed && !s.busy {
		s.drop()
	}
	if !ok || s.busy {
		return
	}
	next := s.core.Next(f)
	if !s.core.Serves(f) {
		s.setServing(leadership.Right{})
	}
	if s.process.node.world.tracing() && (next.Action != leadership.Idle || next.Reason != "") {
		s.process.node.world.tracef("%s %s shard: %+v", s.process.node.id, s.shard.id, next)
	}
	switch next.Action {
	case leadership.Fence:
		s.fence(f, next)
	case leadership.Propose:
		s.propose(f, next.Leader)
	case leadership.Transfer:
		s.core.OnTransfer(next.Epoch)
		s.process.store.Transfer(s.shard.id, next.To)
		s.pause(200 * time.Millisecond)
	case leadership.Follow:
		s.follow(f, next)
	case leadership.Lead:
		s.lead(f, next)
	case leadership.Confirm:
		s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
			c.confirm(s.goal(f), reply)
		}, s.begin(func(err error) {
			if err == nil {
				s.core.OnConfirmed(next.Epoch, f.Descriptor.Generation)
			}
		}))
	case leadership.Yield:
		s.yield(next)
	}
}

// begin starts a step, and returns the function that ends it. end calls onDone, unless the step has been canceled or
// has already ended.
func (s *shardServer) begin(onDone func(error)) (end func(error)) {
	s.busy = true
	step := s.stepNumber
	return func(err error) {
		if s.stepNumber != step {
			return
		}
		s.stepNumber++
		s.busy = false
		onDone(err)
		if err != nil {
			s.pause(2 * shardRetry)
		} else {
			s.wake()
		}
	}
}

func (s *shardServer) pause(d time.Duration) {
	end := s.begin(func(error) {})
	s.process.later(d, func() { end(nil) })
}

func (s *shardServer) call(timeout time.Duration, handle func(*shardCopy, func(error)), done func(error)) {
	s.process.call(timeout, func(db *database, reply func(error)) { handle(db.copies[s.shard.number], reply) }, done)
}

// fence asks the replicas in next to accept the new epoch and to report their positions. The step ends when enough
// replicas have answered. It fails, and is retried, if all replicas have answered without that result, or after a
// second.
func (s *shardServer) fence(f leadership.Facts, next leadership.Step) {
	n, w := s.process.node, s.process.node.world
	step, left, end := s.stepNumber, len(next.Replicas), s.begin(func(error) {})
	s.process.later(time.Second, func() { end(errDeadline) })
	for _, id := range next.Replicas {
		answer := func(h leadership.Held, err error) {
			if s.stepNumber != step {
				return
			}
			w.tracef("%s %s shard: replica %d holds %+v, error %v", n.id, s.shard.id, id, h, err)
			if err == nil && h.Check(f.Descriptor) == nil {
				s.core.OnHeld(next.Epoch, id, h)
			} else if id == f.Replica {
				s.core.OnOwnFenceFailed(next.Epoch)
			}
			left--
			if s.core.Next(f).Action != leadership.Fence {
				end(nil)
			} else if left == 0 {
				end(errRefused)
			}
		}
		to := w.node(base.NodeID(desc.Replica(f.Descriptor, id).GetNodeId()))
		if to == n {
			s.onFence(id, f.Term, answer)
			continue
		}
		reply := func(h leadership.Held, err error) {
			w.net.send(to.index, n.index, classControl, messageBytes, func() {
				s.process.do(func() { answer(h, err) })
			})
		}
		w.net.send(n.index, to.index, classControl, messageBytes, func() {
			if q := to.process; q != nil {
				q.do(func() { q.shardOf(s.shard.id).onFence(id, f.Term, reply) })
			}
		})
	}
}

func (s *shardServer) onFence(id base.ReplicaID, term uint64, answer func(leadership.Held, error)) {
	var held leadership.Held
	f, ok := s.facts()
	if !ok || s.removed || f.Replica != id || f.Term != term {
		answer(held, errRefused)
		return
	}
	s.claim.lastCaller = id
	epoch, hadCopy := leadership.Epoch(f.Descriptor, term), s.claim.lastAcked == id
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		var err error
		held, err = c.fence(epoch, hadCopy)
		s.shard.onAccepted(c, epoch)
		s.shard.checkHeld(c, held)
		reply(err)
	}, func(err error) { answer(held, err) })
}

func (s *shardServer) propose(f leadership.Facts, l *metapb.ShardLeader) {
	data, err := proto.Marshal(&kvpb.Command{
		Body: &kvpb.Command_SetShardLeader{SetShardLeader: &kvpb.SetShardLeader{Leader: l}},
	})
	if err != nil {
		panic(err)
	}
	end := s.begin(func(error) {})
	s.process.store.Enqueue(raftgroup.Proposal{Range: s.shard.id, Data: data, Term: f.Term},
		s.process.store.Now().Add(shardTimeout), func(_ proto.Message, err error) {
			s.process.callbacks = append(s.process.callbacks, func() { end(err) })
		})
}

func (s *shardServer) follow(f leadership.Facts, next leadership.Step) {
	goal, hadCopy := s.goal(f), s.claim.lastAcked == f.Replica
	*s.claim = shardClaim{f.Replica, f.Replica}
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		goal.Lost = hadCopy && !c.exists
		reply(c.follow(goal))
		s.shard.onAccepted(c, next.Epoch)
	}, s.begin(func(err error) {
		if err == nil {
			s.core.OnFollowing(next.Epoch)
		}
	}))
}

func (s *shardServer) lead(f leadership.Facts, next leadership.Step) {
	s.call(time.Hour, func(c *shardCopy, reply func(error)) { c.lead(s.goal(f), reply) }, s.begin(func(err error) {
		if err != nil {
			s.onStorageEnded()
			return
		}
		s.claim.lastAcked = f.Replica
		s.core.OnLeading(next.Epoch, f.Descriptor.Generation)
		if s.core.Serves(f) {
			s.process.node.world.count("shard leaders")
			s.setServing(leadership.Right{Shard: s.shard.number, Epoch: next.Epoch, Term: f.Term})
		}
	}))
}

func (s *shardServer) yield(next leadership.Step) {
	s.setServing(leadership.Right{})
	var at leadership.Position
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		c.yield(next.Epoch, uint64(next.To), func(err error) {
			at = c.log.position()
			reply(err)
		})
	}, s.begin(func(err error) {
		if err != nil {
			s.process.node.world.count("shard hand-overs taken back")
			s.handOverDeadline = 0
			s.core.OnYielded(next.Epoch, nil)
			return
		}
		s.process.node.world.count("shard hand-overs")
		s.core.OnYielded(next.Epoch, &at)
	}))
}

func (s *shardServer) drop() {
	lastCaller := s.claim.lastCaller
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		if lastCaller != 0 {
			c.stop()
			*c.shardDisk = shardDisk{}
			s.shard.checkDropped(c, lastCaller)
		}
		reply(nil)
	}, s.begin(func(err error) {
		if err == nil {
			*s.claim, s.core, s.removed = shardClaim{}, leadership.Copy{}, false
		}
	}))
}

// goal converts the descriptor to the shard.Copy that the database is given. The simulated database calls Notify only
// after a failure, so Notify is handled like a restart of the storage.
func (s *shardServer) goal(f leadership.Facts) shard.Copy {
	leader := f.Descriptor.ShardLeader
	goal := shard.Copy{
		Replica:    uint64(f.Replica),
		Epoch:      shard.Epoch(leader.Epoch),
		Leader:     shard.Member{Node: leader.NodeId},
		Generation: f.Descriptor.Generation,
		Leads:      func() bool { return s.shard.servingEpoch(s.process.node) == leader.Epoch },
		Notify:     func() { s.process.later(shardRetry, s.onStorageEnded) },
	}
	goal.HasLease = goal.Leads
	for _, r := range f.Descriptor.Replicas {
		inNew, inOld := desc.Votes(r.Role)
		goal.Members = append(goal.Members, shard.Member{
			Replica: r.ReplicaId,
			Voter:   inNew || inOld,
			Joining: inNew && !inOld,
			Leaving: inOld && !inNew,
		})
	}
	return goal
}

// observe adds the database's status to the observations of the range's leader.
func (s *shardServer) observe(st *raftgroup.Status, seen change.Observed) change.Observed {
	db := s.process.node.database
	f := leadership.Facts{Descriptor: st.Descriptor, Replica: st.Replica, Term: st.Term, Leads: true}
	if !s.core.Confirmed(f) || db == nil || db.pauses > 0 || db.copies[s.shard.number].leader == nil {
		seen.Blocked = "the shard's leader is not ready"
		return seen
	}
	c := db.copies[s.shard.number]
	for _, r := range st.Descriptor.Replicas {
		if id := base.ReplicaID(r.ReplicaId); id != st.Replica &&
			c.leader.acked[r.ReplicaId] < max(c.leader.epochStart, len(c.log)-shardBatch) {
			seen.Lagging = append(seen.Lagging, id)
		}
	}
	return seen
}

func (s *shardServer) handOver(to base.ReplicaID) {
	if s.process.store.Now() >= s.handOverDeadline {
		s.successor, s.handOverDeadline = to, s.process.store.Now().Add(shardTimeout)
		s.wake()
	}
}

// sendToShard sends a request to the node that served the previous request. After a refusal it tries the other nodes in
// turn, until the time giveUp.
func (c *client) sendToShard(op *linearizability.Op, giveUp time.Duration, answer func(proto.Message, error)) {
	w, me, to := c.world, c.world.net.clientEndpoint(), c.world.nodes[c.shardNodeIndex%len(c.world.nodes)]
	c.shardNodeIndex++ // try the next node next time; a successful reply undoes this
	reply := func(m proto.Message, err error) {
		w.net.send(to.index, me, classControl, messageBytes, func() {
			if err == nil {
				w.count("shard requests served")
				c.shardNodeIndex = to.index
			}
			if err != errNotServed || w.now >= giveUp {
				answer(m, err)
				return
			}
			w.queue.put(w.now+base.RetryMin, func() { c.sendToShard(op, giveUp, answer) })
		})
	}
	w.net.send(me, to.index, classControl, messageBytes, func() {
		if to.database == nil {
			reply(nil, errNotServed)
		}
		to.database.do(func() { to.database.copies[c.rangeInfo.shard.number].serve(op, reply) })
	})
}
