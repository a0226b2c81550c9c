package sim

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
	"github.com/cairndb/cairn/meta/lending"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// shardServer replaces node/shards for one shard: it carries out the steps of the product's meta/leadership.
type shardServer struct {
	p       *process
	shard   *shardInfo
	claim   *shardClaim
	core    leadership.Copy
	serving lending.Right // zero unless the copy leads
	removed bool          // the replica was removed, and its data not yet

	queued, busy bool
	steps        int // counts cancellations; results of earlier steps are ignored
	term         uint64
	leads        bool

	successor base.ReplicaID
	until     base.Instant // end of the hand-over
}

// shardClaim is a node's durable record of a copy, like metapb.ShardCopy.
type shardClaim struct {
	user base.ReplicaID // last replica that called the storage; 0: there is no data
	had  base.ReplicaID // last replica whose copy may have acknowledged writes
}

const (
	shardGroup      = "db"
	firstShardRange = 50 // also the first keyspace: each shard has its own, for its workload
	shardRetry      = 50 * time.Millisecond
	shardTimeout    = 3 * time.Second // of calls and hand-overs
)

// addShards prepares the shards of a process whose store has not started yet.
func (p *process) addShards() {
	for i, s := range p.n.w.shards {
		p.shards = append(p.shards, &shardServer{p: p, shard: s, claim: &p.n.claims[i]})
	}
	if p.n.w.plan.Agents {
		p.agent = &agentLink{p: p, lender: p.store.NewLender(shardGroup)}
	}
}

func (p *process) startShards() {
	p.n.startDatabase()
	if p.agent != nil {
		p.later(between(p.n.rand, 0, base.RetryMax), p.agent.attach)
	}
	for _, s := range p.shards {
		s.removed = !p.store.Has(s.shard.id)
		s.wake()
	}
}

// shardOf returns the server of a range, or nil if the range is no shard.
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
	if s.removed = s.removed || c.Destroyed; c.Destroyed || s.term != c.Term || s.leads != leads {
		s.term, s.leads, s.until = c.Term, leads, 0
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
	s.steps++
	s.busy = false
	s.setServing(lending.Right{})
}

func (s *shardServer) setServing(r lending.Right) {
	if s.serving = r; s.p.agent != nil && r.Epoch != 0 {
		s.p.agent.lender.Grant(s.shard.id, r)
	} else if s.p.agent != nil {
		s.p.agent.lender.Revoke(s.shard.id)
	}
}

func (s *shardServer) wake() {
	if !s.queued {
		s.queued = true
		s.p.later(passDelay, s.step)
	}
}

func (s *shardServer) facts() (f leadership.Facts, ok bool) {
	st, ok := s.p.store.State(s.shard.id)
	view := s.p.store.View(s.shard.id)
	if !ok || view == nil {
		return f, false
	}
	f = leadership.Facts{
		Descriptor: view.Descriptor,
		Replica:    st.Replica,
		Term:       st.Term,
		Leads:      st.Role == raftgroup.Leader && view.AppliedTerm == st.Term,
	}
	if s.p.store.Now() < s.until {
		f.Successor = s.successor
	}
	for _, r := range f.Descriptor.Replicas {
		if f.Leads && !s.p.store.SupportedBy(base.NodeID(r.NodeId)) {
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
		s.setServing(lending.Right{})
	}
	if s.p.n.w.tracing() && (next.Action != leadership.Rest || next.Reason != "") {
		s.p.n.w.tracef("%s %s shard: %+v", s.p.n.id, s.shard.id, next)
	}
	switch next.Action {
	case leadership.Fence:
		s.fence(f, next)
	case leadership.Propose:
		s.propose(f, next.Leader)
	case leadership.Transfer:
		s.core.OnTransfer(next.Epoch)
		s.p.store.Transfer(s.shard.id, next.To)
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

// begin starts a step, and returns the function that ends it. That calls then, unless the step was cancelled.
func (s *shardServer) begin(then func(error)) (end func(error)) {
	s.busy = true
	step := s.steps
	return func(err error) {
		if s.steps != step {
			return
		}
		s.steps++
		s.busy = false
		if then(err); err != nil {
			s.pause(2 * shardRetry)
		} else {
			s.wake()
		}
	}
}

func (s *shardServer) pause(d time.Duration) {
	end := s.begin(func(error) {})
	s.p.later(d, func() { end(nil) })
}

func (s *shardServer) call(timeout time.Duration, at func(*shardCopy, func(error)), done func(error)) {
	s.p.call(timeout, func(db *database, reply func(error)) { at(db.copies[s.shard.number], reply) }, done)
}

// fence asks some replicas what they hold, until the answers suffice or it is time to ask again.
func (s *shardServer) fence(f leadership.Facts, next leadership.Step) {
	n, w := s.p.n, s.p.n.w
	step, left, end := s.steps, len(next.Replicas), s.begin(func(error) {})
	s.p.later(time.Second, func() { end(errDeadline) })
	for _, id := range next.Replicas {
		answer := func(h leadership.Held, err error) {
			if s.steps != step {
				return
			}
			w.tracef("%s %s shard: replica %d holds %+v, error %v", n.id, s.shard.id, id, h, err)
			if err == nil && h.Check(f.Descriptor) == nil {
				s.core.OnHeld(next.Epoch, id, h)
			} else if id == f.Replica {
				s.core.OnOwnFenceFailed(next.Epoch)
			}
			if left--; s.core.Next(f).Action != leadership.Fence {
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
			w.net.send(to.i, n.i, classControl, 64, func() { s.p.do(func() { answer(h, err) }) })
		}
		w.net.send(n.i, to.i, classControl, 64, func() {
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
	s.claim.user = id
	epoch, had := leadership.Epoch(f.Descriptor, term), s.claim.had == id
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		var err error
		held, err = c.fence(epoch, had)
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
	s.p.store.Enqueue(raftgroup.Proposal{Range: s.shard.id, Data: data, Term: f.Term},
		s.p.store.Now().Add(shardTimeout), func(_ proto.Message, err error) {
			s.p.callbacks = append(s.p.callbacks, func() { end(err) })
		})
}

func (s *shardServer) follow(f leadership.Facts, next leadership.Step) {
	goal, had := s.goal(f), s.claim.had == f.Replica
	*s.claim = shardClaim{f.Replica, f.Replica}
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		goal.Lost = had && !c.exists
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
		s.claim.had = f.Replica
		if s.core.OnLeading(next.Epoch, f.Descriptor.Generation); s.core.Serves(f) {
			s.p.n.w.count("shard leaders")
			s.setServing(lending.Right{Shard: s.shard.number, Epoch: next.Epoch, Term: f.Term})
		}
	}))
}

func (s *shardServer) yield(next leadership.Step) {
	s.setServing(lending.Right{})
	var at leadership.Position
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		c.yield(next.Epoch, uint64(next.To), func(err error) {
			at = c.log.position()
			reply(err)
		})
	}, s.begin(func(err error) {
		if err != nil {
			s.p.n.w.count("shard hand-overs taken back")
			s.until = 0
			s.core.OnYielded(next.Epoch, nil)
			return
		}
		s.p.n.w.count("shard hand-overs")
		s.core.OnYielded(next.Epoch, &at)
	}))
}

func (s *shardServer) drop() {
	user := s.claim.user
	s.call(shardTimeout, func(c *shardCopy, reply func(error)) {
		if user != 0 {
			c.stop()
			*c.shardDisk = shardDisk{}
			s.shard.checkDropped(c, user)
		}
		reply(nil)
	}, s.begin(func(err error) {
		if err == nil {
			*s.claim, s.core, s.removed = shardClaim{}, leadership.Copy{}, false
		}
	}))
}

// goal translates the descriptor for the database, whose only notification is a failure.
func (s *shardServer) goal(f leadership.Facts) shard.Copy {
	leader := f.Descriptor.ShardLeader
	goal := shard.Copy{
		Replica:    uint64(f.Replica),
		Epoch:      shard.Epoch(leader.Epoch),
		Leader:     shard.Member{Node: leader.NodeId},
		Generation: f.Descriptor.Generation,
		Leads:      func() bool { return s.shard.entitled(s.p.n) == leader.Epoch },
		Notify:     func() { s.p.later(shardRetry, s.onStorageEnded) },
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
	db := s.p.n.db
	f := leadership.Facts{Descriptor: st.Descriptor, Replica: st.Replica, Term: st.Term, Leads: true}
	if !s.core.Confirmed(f) || db == nil || db.pauses > 0 || db.copies[s.shard.number].leader == nil {
		seen.Blocked = "the shard's leader is not ready"
		return seen
	}
	c := db.copies[s.shard.number]
	for _, r := range st.Descriptor.Replicas {
		if id := base.ReplicaID(r.ReplicaId); id != st.Replica &&
			c.leader.acked[r.ReplicaId] < max(c.leader.first, len(c.log)-shardBatch) {
			seen.Lagging = append(seen.Lagging, id)
		}
	}
	return seen
}

func (s *shardServer) handOver(to base.ReplicaID) {
	if s.p.store.Now() >= s.until {
		s.successor, s.until = to, s.p.store.Now().Add(shardTimeout)
		s.wake()
	}
}

// sendToShard sends a request to the copy that served the last one, and after a refusal to the other nodes in turn.
func (c *client) sendToShard(op *linearizability.Op, giveUp time.Duration, answer func(proto.Message, error)) {
	w, me, to := c.w, c.w.net.clients(), c.w.nodes[c.route%len(c.w.nodes)]
	c.route++ // unless it answers
	reply := func(m proto.Message, err error) {
		w.net.send(to.i, me, classControl, 64, func() {
			if err == nil {
				w.count("shard requests served")
				c.route = to.i
			}
			if err != errNotServed || w.now >= giveUp {
				answer(m, err)
				return
			}
			w.queue.put(w.now+base.RetryMin, func() { c.sendToShard(op, giveUp, answer) })
		})
	}
	w.net.send(me, to.i, classControl, 64, func() {
		if to.db == nil {
			reply(nil, errNotServed)
		}
		to.db.do(func() { to.db.copies[c.r.shard.number].serve(op, reply) })
	})
}
