package raftgroup

import (
	"encoding/binary"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/internal/base"
)

// reads are the pending linearizable reads of a group: those that wait for the next ReadIndex round, and the rounds in
// progress. A round serves all reads that arrived before it started.
type reads struct {
	waiting []ReadID
	since   base.Instant // when the oldest waiting read arrived
	rounds  []round
}

// round is one ReadIndex request, with the reads that it serves.
type round struct {
	seq       uint64
	ids       []ReadID
	arrivedAt base.Instant // when its oldest read arrived
	index     uint64       // the read index, or 0 while unknown
}

// roundContext returns a ReadIndex context that is unique across replicas and restarts. This way, a replica ignores
// responses to other replicas' requests, and to its own from before a restart.
func (l *Loop) roundContext(g *group, seq uint64) []byte {
	b := make([]byte, 0, 24)
	b = binary.BigEndian.AppendUint64(b, uint64(g.replica))
	b = binary.BigEndian.AppendUint64(b, uint64(l.cfg.Incarnation))
	return binary.BigEndian.AppendUint64(b, seq)
}

// read handles a linearizable read. It fails at once if the leader is unknown, since another node may know it.
func (l *Loop) read(r *Read) {
	g := l.group(r.Range)
	switch {
	case g == nil:
		l.readDone(r.ID, &base.RangeMoved{Range: r.Range})
		return
	case g.lead == 0:
		l.readDone(r.ID, g.notLeader())
		return
	}
	if len(g.reads.waiting) == 0 {
		g.reads.since = l.now
	}
	g.reads.waiting = append(g.reads.waiting, r.ID)
	l.markReady(g)
}

// startRounds starts a ReadIndex round for all waiting reads. A leader with a lease uses its own commit index instead.
func (l *Loop) startRounds(g *group) {
	rs := &g.reads
	if len(rs.waiting) > 0 && l.hasLease(g) {
		l.lastRound++
		rs.rounds = append(rs.rounds, round{
			seq:       l.lastRound,
			ids:       rs.waiting,
			arrivedAt: rs.since,
			index:     g.log.hardState.GetCommit(),
		})
		rs.waiting = nil
		l.finishReads(g)
		l.updateReadExpiry(g)
		return
	}
	if len(rs.waiting) == 0 || g.unansweredRounds() >= maxReadRounds ||
		g.role == raft.StateLeader && !g.ownTermApplied() {
		l.updateReadExpiry(g)
		return
	}
	l.lastRound++
	rs.rounds = append(rs.rounds, round{seq: l.lastRound, ids: rs.waiting, arrivedAt: rs.since})
	rs.waiting = nil
	g.rawNode.ReadIndex(l.roundContext(g, l.lastRound))
	l.updateReadExpiry(g)
}

// answerReadIndex answers another replica's ReadIndex request under this leader's lease, with the commit index. No
// reader can have seen anything newer.
func (l *Loop) answerReadIndex(g *group, m *Message) {
	l.emitMessage(g, readIndexResponse(m.Raft, g.replica, m.FromReplica, g.term, g.log.hardState.GetCommit()))
}

// unansweredRounds returns the number of rounds without a read index.
func (g *group) unansweredRounds() int {
	n := 0
	for i := range g.reads.rounds {
		if g.reads.rounds[i].index == 0 {
			n++
		}
	}
	return n
}

// onReadState handles Raft's response to a ReadIndex request of this replica.
func (l *Loop) onReadState(g *group, rs *raft.ReadState) {
	if len(rs.RequestCtx) != 24 || binary.BigEndian.Uint64(rs.RequestCtx) != uint64(g.replica) ||
		binary.BigEndian.Uint64(rs.RequestCtx[8:]) != uint64(l.cfg.Incarnation) {
		return
	}
	seq := binary.BigEndian.Uint64(rs.RequestCtx[16:])
	for i := range g.reads.rounds {
		if g.reads.rounds[i].seq == seq {
			g.reads.rounds[i].index = rs.Index
		}
	}
	l.finishReads(g)
	if len(g.reads.waiting) > 0 {
		l.markReady(g)
	}
}

// finishReads completes the rounds whose read index is applied.
func (l *Loop) finishReads(g *group) {
	rounds := g.reads.rounds[:0]
	for _, r := range g.reads.rounds {
		if r.index == 0 || r.index > g.applied {
			rounds = append(rounds, r)
			continue
		}
		for _, id := range r.ids {
			l.readDone(id, nil)
		}
	}
	clear(g.reads.rounds[len(rounds):])
	g.reads.rounds = rounds
}

// failRounds fails the rounds that will get no response because the leader or the term changed. Clients can safely
// retry reads.
func (l *Loop) failRounds(g *group) {
	l.failReads(g, func(r *round) bool { return r.index == 0 }, g.lead == 0)
}

// roundTimeout returns the maximum duration of a round. Without a response after an election timeout, the response or
// the leader is lost. With a response, the round waits for the replica to apply the read index, but no longer than
// clients wait. This bounds the reads on a lagging replica.
func (l *Loop) roundTimeout(r *round) time.Duration {
	if r.index == 0 {
		return l.cfg.electionTimeout()
	}
	return base.RequestTimeout
}

// expireReads fails the reads that timed out.
func (l *Loop) expireReads(g *group) {
	timedOut := func(r *round) bool { return l.now.Sub(r.arrivedAt) >= l.roundTimeout(r) }
	l.failReads(g, timedOut, l.now.Sub(g.reads.since) >= l.cfg.electionTimeout())
	l.updateReadExpiry(g)
}

// failReads fails the matching rounds. If alsoWaiting is set, it also fails the reads that wait for the next round.
func (l *Loop) failReads(g *group, matches func(*round) bool, alsoWaiting bool) {
	rounds := g.reads.rounds[:0]
	for _, r := range g.reads.rounds {
		if !matches(&r) {
			rounds = append(rounds, r)
			continue
		}
		for _, id := range r.ids {
			l.readDone(id, g.notLeader())
		}
	}
	clear(g.reads.rounds[len(rounds):])
	g.reads.rounds = rounds
	if alsoWaiting {
		for _, id := range g.reads.waiting {
			l.readDone(id, g.notLeader())
		}
		g.reads.waiting = nil
	}
}

// updateReadExpiry sets the timer for the next read timeout.
func (l *Loop) updateReadExpiry(g *group) {
	at := base.Never
	for i := range g.reads.rounds {
		r := &g.reads.rounds[i]
		at = min(at, r.arrivedAt.Add(l.roundTimeout(r)))
	}
	if len(g.reads.waiting) > 0 {
		at = min(at, g.reads.since.Add(l.cfg.electionTimeout()))
	}
	if at != base.Never {
		// Round up to a tick, so that a steady stream of reads does not update the heap every time.
		tick := base.Instant(l.cfg.TickInterval)
		at = (at/tick + 1) * tick
	}
	if at != g.readsExpireAt {
		g.readsExpireAt = at
		l.updateDeadline(g)
	}
}

func (l *Loop) readDone(id ReadID, err error) {
	l.effects.ReadsReady = append(l.effects.ReadsReady, ReadReady{id, err})
}
