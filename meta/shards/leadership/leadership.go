// Package leadership decides which copy of a shard leads, when the data of the shard is in a database and only its
// metadata is in the shard's range.
//
// The leader of the range makes the copy on its own node the leader of the shard. The epoch is the Raft term, so each
// epoch has at most one leader. No acknowledged write is lost, by the same argument as in Raft (Ongaro 2014, section
// 3.6), applied to the database's log:
//
//  1. Fence: the leader asks the copies of all voters for their log positions. Before a copy answers, it durably
//     promises to refuse all lower epochs.
//  2. Choose: once a majority has answered, the most advanced copy has every acknowledged write. If that copy is on
//     another node, the range's leadership is transferred there, and the new leader starts again at step 1. A copy
//     that is equally safe and can serve sooner is preferred.
//  3. Open: the leader writes its epoch to the range's descriptor. The other replicas see it there, and their copies
//     follow.
//  4. Lead: the database writes a first record, and serves clients once a majority has it.
//
// For a planned hand-over the leader stops, waits until its successor holds everything, and closes its epoch. The
// descriptor then records the position at which the epoch ended. A successor whose copy is at exactly that position
// need not ask the other copies, and starts during its election (standing.go).
//
// In a shard with witnesses, a majority of the voters says nothing about the data. Its descriptor lists the copies that
// are in sync instead (insync.go), and that list replaces the comparison of positions (takeover.go).
//
// A Copy is the state machine of one local copy. It derives the next step from the descriptor and the replica's role,
// so a lost step is derived again, on whatever node. It does no I/O: node/shards carries out the steps.
//
// # Lending
//
// A Lender decides which leases a node lends to a storage agent in another process, and until when.
//
// The agent cannot read the node's leases. Instead it gets a set of shards that it may serve, and a single deadline
// that is no later than the expiry of any of their leases. Until the agent confirms that it has stopped serving, or the
// deadline passes, the node must not give up these leases early: see Lender.LentUntil.
//
// Leases with the same followers expire together. A renewal therefore looks at one lease per set of followers, and idle
// shards cost nothing.
//
// node/store/lent.go reports the leases to a Lender, node/shards/agent.go sends its requests, and shard/agent receives
// them.
package leadership

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// termBits is the number of bits of an epoch that hold the Raft term. The bits above count the recoveries of the range,
// because a recovered range may start with a lower term.
const termBits = 40

// Epoch returns the epoch of a leader that was elected in the given term. The epochs of a shard that a split or
// merge has created are above those of its sources, although its range may have a lower term.
func Epoch(d *metapb.RangeDescriptor, term uint64) uint64 {
	floor := cmp.Or(d.GetShard().GetEpochFloor(), d.GetShard().GetEpochBase()) // a floor includes the base
	return d.GetRecovery()<<termBits | (floor+term)&(1<<termBits-1)
}

// Position is a position in the log of a shard's data: the epoch of the last synced record, and its offset.
type Position struct{ Epoch, Offset uint64 }

// Compare orders positions by epoch, then by offset.
func (p Position) Compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, q.Epoch), cmp.Compare(p.Offset, q.Offset))
}

// Held describes the data that a copy holds. The copy reports it after it has promised to refuse all lower epochs.
type Held struct {
	// Position is the end of the copy's log. During its initial data transfer, a copy reports the position that its
	// source had when the transfer started.
	Position Position
	Whole    bool // the initial data transfer has finished, so the copy can lead
	// History is the highest number that the copy has seen in the database's own count of leaders, such as PostgreSQL's
	// timeline. See shard.Held.History.
	History uint64
	Heard   Position // latest position of its leader that the copy knows

	LeadDelay time.Duration // estimate of the time that the copy needs before it can serve

	// Failure says why the storage has not answered. It is set only after an accepted loss, when such a copy may have
	// to count as empty. The other fields are then zero.
	Failure string
}

// Check returns an error if h is impossible, given the descriptor of the range's leader. The caller must then ignore
// the answer. A database may report its History as Position.Epoch, so the epoch may be as high as the larger of the two
// numbers in the descriptor.
func (h Held) Check(d *metapb.RangeDescriptor) error {
	switch last := d.GetShardLeader(); {
	case last.GetEpoch()>>termBits < d.GetRecovery(): // the recovered replica may have missed epochs
	case last == nil && d.GetShard().GetPromotedAt() != nil && h.Position.Epoch <= h.History: // of a foreign primary
	case last == nil && h.Position.Epoch == h.History+1:
		// The shard adopts an existing primary, which reports its timeline as the epoch, and one less as History.
	case h.Position.Epoch > max(last.GetEpoch(), last.GetHistory()):
		return fmt.Errorf("the copy reports a record of epoch %d, but the shard's latest epoch is %d",
			h.Position.Epoch, last.GetEpoch())
	case yielded(last) && h.Position.Compare(PositionOf(last.Position)) > 0:
		return fmt.Errorf("the copy reports offset %d, but epoch %d ended at %d",
			h.Position.Offset, last.Epoch, last.Position.GetOffset())
	}
	return nil
}

// Facts are the inputs from which a Copy derives its next step.
type Facts struct {
	Descriptor *metapb.RangeDescriptor // as the local replica has applied it
	Replica    base.ReplicaID          // the local replica
	Term       uint64                  // its Raft term
	Leads      bool                    // the replica leads in Term, and has applied all earlier terms; see Standing
	Campaigns  bool                    // the replica is a candidate in Term after a hand-over; see Standing
	Successor  base.ReplicaID          // the replica that should take over; 0: none
	Down       []base.ReplicaID        // replicas whose node does not support this one
	Elected    Elected                 // only if the database elects its leaders

	StopForCut bool // a split or merge waits for the leader to stop

	Policy *metapb.PlacementPolicy // of the shard's group; nil while it is unknown
	// NeverLeads tells for each replica whether Policy.NeverLead excludes its node. It omits the replicas for which
	// that is unknown, and may be nil if neither the policy nor the descriptor bans any.
	NeverLeads map[base.ReplicaID]bool
	Now        base.Instant

	// The remaining fields are only needed for a shard with an in-sync set.
	LeaveReason   string // why writes should not wait for the local copy, or ""
	HasLease      bool
	FailoverAfter time.Duration
	Peers         map[base.ReplicaID]Peer
}

// Action is what a Step asks for.
type Action uint8

// Actions.
const (
	Idle     Action = iota // nothing, until the facts change
	Fence                  // ask the nodes of Replicas what they hold, and report each answer to OnHeld
	Propose                // propose Leader, in the term of the facts; Replicas leave the in-sync set
	Lead                   // let the local copy lead at Epoch, then call OnLeading
	Confirm                // acknowledge writes by the members of the descriptor, then call OnConfirmed
	Yield                  // stop the local copy when the copy of To holds everything, then call OnYielded
	Transfer               // transfer the leadership of the range to To
	Follow                 // let the local copy follow Leader, then call OnFollowing
	Change                 // propose Change, in the term of the facts; Replicas leave the in-sync set
	Leave                  // ask the node of Leader to call OnLeaveRequested
	Convert                // like Change, but only if all copies have caught up, and can run with an in-sync set
	Resign                 // make any replica the Successor that could take over; until there is one, Reason applies
	Stop                   // stop the local copy for a split or merge, then call OnStoppedForCut
	Settle                 // propose that the new shard has settled in Epoch
	Promote                // propose Descriptor, in which a learner or an observer is one step closer to voting
)

// Step is the next step of a copy.
type Step struct {
	Action   Action
	Epoch    uint64
	Leader   *metapb.ShardLeader
	Replicas []base.ReplicaID
	To       base.ReplicaID
	Change   *kvpb.ChangeCopies
	Until    base.Instant // if set, when a Fence step stops waiting for answers
	// Reason says what the copy waits for in an Idle or Fence step, and why leadership moves in a Transfer step.
	// In other steps, it explains a change of the in-sync set.
	Reason string

	Descriptor *metapb.RangeDescriptor // only in a Promote step
}

// Copy is the state machine of a local copy. The zero value is ready for use. It is not safe for concurrent use.
type Copy struct {
	// epoch is the epoch in which the replica leads the range or campaigns, or else 0. The fields from answers to
	// chosen are reset when it changes.
	epoch               uint64
	answers             map[base.ReplicaID]Held // the answers to Fence
	acceptLoss          bool                    // the shard's AcceptLoss setting when those answers were given
	ownFenceFailed      bool                    // the local copy could not answer Fence
	leading             bool                    // the copy has completed Lead
	confirmedGeneration uint64                  // the latest generation whose members acknowledge writes
	failedGeneration    uint64                  // the latest generation whose Confirm has failed
	avoidBannedUntil    base.Instant            // see banPatience
	compareUntil        base.Instant            // see comparePatience
	retryFailedUntil    base.Instant            // see lossPatience
	yieldedAt           *Position               // where the copy stopped for a hand-over, or nil
	transfers           int                     // transfer attempts since the epoch ended
	peers               map[base.ReplicaID]*peerHistory
	reviewAt            base.Instant // see ReviewAt
	chosen              bool         // the copy was chosen to lead at epoch
	followedEpoch       uint64       // epoch that the copy follows
	memberGeneration    uint64       // generation that the copy knows, if the database elects its leaders
	// endedEpoch is the latest epoch in which the copy was chosen to lead before its storage restarted,
	// or that it has given up (see blocksRepair).
	endedEpoch uint64
	followedAs duty // what the latest Follow step has told the copy
	relay      relay
	trust      trust

	returnedAfter uint64 // see shouldReturn
}

// duty is the part of a follower's own membership whose change repeats Follow within an epoch.
type duty struct{ observes, inSet bool }

// Next returns the next step.
func (c *Copy) Next(f Facts) Step {
	epoch := uint64(0)
	if (f.Leads || f.Campaigns) && !desc.IsStopped(f.Descriptor) { // answers to Fence do not outlast a stop
		epoch = Epoch(f.Descriptor, f.Term)
	}
	if c.epoch != epoch {
		*c = Copy{
			epoch:            epoch,
			followedEpoch:    c.followedEpoch,
			memberGeneration: c.memberGeneration,
			endedEpoch:       c.endedEpoch,
			followedAs:       c.followedAs,
			relay:            c.relay,
			trust:            c.trust,
			returnedAfter:    c.returnedAfter,
			answers:          map[base.ReplicaID]Held{},
		}
	}
	if accept := f.Descriptor.GetShard().GetAcceptLoss(); accept != c.acceptLoss {
		c.acceptLoss = accept
		clear(c.answers) // ask again: the setting changes what a copy that lost its data answers
	}
	c.trust.observe(f)
	c.disqualifyUncut(f.Descriptor)
	if step := c.Review(f); step.Action != Idle {
		return step
	}
	last := f.Descriptor.GetShardLeader()
	switch {
	case desc.IsStopped(f.Descriptor):
		return Step{Reason: desc.ShardStopped}
	case desc.IsFrozen(f.Descriptor): // the merge may be applied at any time, and would cut off all later writes
		return Step{Reason: "the shard is being merged into its left neighbor"}
	case desc.ModeOf(f.Descriptor) == desc.ModeSelfElecting:
		return c.nextIfDatabaseElects(f, last)
	case FollowsUpstream(f.Descriptor):
		return c.followUpstream(f)
	case f.Campaigns:
		return c.fenceAsCandidate(f)
	case !f.Leads:
		return c.follow(f, last)
	case last.GetEpoch() < epoch && c.acceptLoss && desc.ModeOf(f.Descriptor) != desc.ModeDataless:
		return c.electAfterLoss(f, last)
	case last.GetEpoch() < epoch:
		return c.elect(f, last)
	case last.Closed:
		return c.handOver(f, "planned hand-over")
	case epoch <= c.endedEpoch:
		return c.handOver(f, "the copy has stopped leading")
	case desc.HasInSyncSet(f.Descriptor) && desc.SpareCopies(f.Descriptor) < 0:
		return Step{Reason: "the shard has fewer copies than min_copies: add a node, or lower that policy"}
	case !c.leading:
		c.chosen = true
		return Step{Action: Lead, Epoch: epoch}
	case c.yieldedAt != nil:
		return c.propose(f, &metapb.ShardLeader{Position: c.yieldedAt.Proto(), History: last.History, Closed: true})
	case f.Descriptor.Shard.GetUnsettled(): // only now has Lead shown that enough copies hold the data
		return Step{Action: Settle, Epoch: epoch}
	case desc.ConvertingAcks(f.Descriptor):
		return c.continueConversion(f)
	case c.confirmedGeneration < f.Descriptor.Generation:
		return Step{Action: Confirm, Epoch: epoch}
	case f.Successor != 0 && f.Successor != f.Replica && pinnedLeader(f.Descriptor) == 0 && f.canLead(f.Successor):
		return Step{Action: Yield, Epoch: epoch, To: f.Successor}
	case f.StopForCut:
		return Step{Action: Stop, Epoch: epoch}
	}
	return c.followPolicy(f)
}

// elect returns the next step of a range's leader whose epoch has not been opened yet.
func (c *Copy) elect(f Facts, last *metapb.ShardLeader) Step {
	switch {
	case last == nil && f.Descriptor.GetShard().GetPromotedAt() != nil:
		return c.succeedUpstream(f)
	case pinnedLeader(f.Descriptor) != 0 && pinnedLeader(f.Descriptor) != f.Replica:
		return c.transfer(f, pinnedLeader(f.Descriptor), desc.ShardPaused)
	case c.shouldReturn(f, last):
		c.returnedAfter = last.Epoch
		return c.transfer(f, base.ReplicaID(last.ReplicaId), "it led before the shard was stopped")
	case desc.HasInSyncSet(f.Descriptor):
		return c.takeOverSet(f)
	}
	return c.takeOver(f, last)
}

// follow makes the copy follow the shard's leader, but only a leader of the current term. The copy may have promised to
// refuse the leaders of earlier terms, and may have lost that promise together with its disk.
func (c *Copy) follow(f Facts, last *metapb.ShardLeader) Step {
	own := desc.Replica(f.Descriptor, f.Replica)
	if now := (duty{own.GetKind() == desc.Observer, own.GetSync() != desc.Out}); now != c.followedAs {
		c.followedAs, c.followedEpoch = now, 0
	}
	switch {
	case own.GetKind() == desc.Witness:
	case last == nil || last.Closed || last.Epoch < Epoch(f.Descriptor, f.Term) || last.ReplicaId == uint64(f.Replica):
	case last.Epoch > c.followedEpoch:
		return Step{Action: Follow, Epoch: last.Epoch, Leader: last}
	case f.LeaveReason != "" && own.GetSync() != desc.Out:
		return Step{Action: Leave, Epoch: last.Epoch, Leader: last, Reason: f.LeaveReason}
	}
	return Step{}
}

// takeOver begins a new epoch, if the local copy has every acknowledged write.
func (c *Copy) takeOver(f Facts, last *metapb.ShardLeader) Step {
	if desc.ModeOf(f.Descriptor) == desc.ModeDataless {
		return c.takeOverDataless(f)
	}
	own, answered := c.answers[f.Replica]
	if yielded(last) { // a planned hand-over
		if !answered && !c.ownFenceFailed {
			return Step{Action: Fence, Epoch: c.epoch, Replicas: []base.ReplicaID{f.Replica}}
		}
		if own.Whole && own.Position == PositionOf(last.Position) && !f.banned(f.Replica) {
			return c.openEpoch(f, own)
		}
	}
	mostAdvanced, wait := c.choose(f)
	best := c.prefer(f, mostAdvanced)
	if reason := c.adoptionBlocker(f); reason != "" {
		best, wait = 0, reason
	}
	if step, ok := c.avoidBanned(f, best); ok {
		return step
	}
	switch {
	case best == f.Replica:
		return c.openEpoch(f, own)
	case best != 0 && pinnedLeader(f.Descriptor) != 0:
		wait = desc.ShardPaused
	case best != 0 && best != mostAdvanced && f.banned(mostAdvanced):
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "never_lead allows it"}
	case best != 0 && best != mostAdvanced:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy can serve sooner"}
	case best != 0:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy holds more"}
	}
	var missing []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		if _, ok := c.answers[base.ReplicaID(r.ReplicaId)]; !ok && isVoter(r) {
			missing = append(missing, base.ReplicaID(r.ReplicaId))
		}
	}
	if len(missing) == 0 {
		return Step{Reason: wait}
	}
	return Step{Action: Fence, Epoch: c.epoch, Replicas: missing, Reason: wait}
}

// choose returns the replica whose copy may lead. That is the most advanced complete copy, provided that it covers a
// majority of the voters. A voter is covered if it has reported a position at or below the copy's position. The local
// copy wins a tie. An outgoing voter may lead too, because it may be the only copy with some writes. If no copy
// qualifies, best is 0 and wait has the reason.
//
// In a joint configuration, both the new voters and the old voters must have such a majority.
func (c *Copy) choose(f Facts) (best base.ReplicaID, wait string) {
	var highest Position
	for _, r := range f.Descriptor.Replicas { // in the order of their ids
		id := base.ReplicaID(r.ReplicaId)
		h := c.answers[id]
		if order := h.Position.Compare(highest); c.voterHasAnswered(f, id) && isComplete(f.Descriptor, h) &&
			(best == 0 || order > 0 || order == 0 && id == f.Replica) {
			best, highest = id, h.Position
		}
	}
	for _, inNew := range []bool{true, false} {
		voters, answers, covered := 0, 0, 0
		for _, r := range f.Descriptor.Replicas {
			n, o := desc.Votes(r.Role)
			if inNew && !n || !inNew && !o {
				continue
			}
			voters++
			if h, ok := c.answers[base.ReplicaID(r.ReplicaId)]; ok {
				answers++
				if h.Position.Compare(highest) <= 0 {
					covered++
				}
			}
		}
		switch majority := voters/2 + 1; {
		case answers < majority:
			return 0, fmt.Sprintf("only %d of %d copies have reported what they hold", answers, voters)
		case covered < majority:
			best = 0
		}
	}
	return best, "the most advanced copies are not complete"
}

// adoptionBlocker returns the reason why a shard cannot get its first leader yet, or "". It matters when the shard
// adopts an existing database. That data was never replicated to a majority, so all copies must answer, and only one
// copy may have data.
func (c *Copy) adoptionBlocker(f Facts) string {
	withData := 0
	for _, h := range c.answers {
		if h.Position != (Position{}) {
			withData++
		}
	}
	switch {
	case f.Descriptor.ShardLeader != nil || f.Descriptor.Recovery > 0 || withData == 0:
		return ""
	case withData > 1:
		return "several nodes have a database to adopt: back them up, drop the group, which may delete them, " +
			"and create it again with only one database"
	case slices.ContainsFunc(f.Descriptor.Replicas, func(r *metapb.Replica) bool {
		return isVoter(r) && r.Kind == desc.Copy && !c.voterHasAnswered(f, base.ReplicaID(r.ReplicaId))
	}):
		return "all copies must answer before a database is adopted"
	}
	return ""
}

// voterHasAnswered reports whether a replica is a voter and has answered Fence. The answers of learners do not count,
// because only voters acknowledge writes.
func (c *Copy) voterHasAnswered(f Facts, id base.ReplicaID) bool {
	_, ok := c.answers[id]
	r := desc.Replica(f.Descriptor, id)
	return ok && r != nil && isVoter(r)
}

func isVoter(r *metapb.Replica) bool {
	inNew, inOld := desc.Votes(r.Role)
	return inNew || inOld
}

// openEpoch proposes the local copy as the leader.
func (c *Copy) openEpoch(f Facts, own Held) Step {
	l := &metapb.ShardLeader{Position: own.Position.Proto(), History: f.Descriptor.GetShardLeader().GetHistory()}
	heard := own.Position
	for _, h := range c.answers {
		l.History = max(l.History, h.History)
		if h.Heard.Compare(heard) > 0 {
			heard = h.Heard
		}
	}
	if last := f.Descriptor.GetShardLeader(); last != nil && last.Epoch>>termBits < f.Descriptor.Recovery {
		l.History += lostLeaders
	}
	l.History++
	c.chosen = true // a storage that restarts from now on may no longer hold what it answered
	l.Heard = heard.Proto()
	step := c.propose(f, l)
	if desc.HasInSyncSet(f.Descriptor) {
		step.Replicas, step.Reason = c.outAtOpening(f)
	}
	return step
}

func (c *Copy) propose(f Facts, l *metapb.ShardLeader) Step {
	l.Epoch, l.ReplicaId, l.NodeId = c.epoch, uint64(f.Replica), desc.Replica(f.Descriptor, f.Replica).GetNodeId()
	return Step{Action: Propose, Epoch: c.epoch, Leader: l}
}

// handOver transfers the leadership of the range after the epoch has ended. It tries the successor first, and then the
// other voters that can lead. If none of them is up, the replica transfers to itself, which starts a new term.
func (c *Copy) handOver(f Facts, reason string) Step {
	var voters []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		if inNew, _ := desc.Votes(r.Role); inNew && idOf(r) != f.Replica && f.reaches(idOf(r)) && f.canLead(idOf(r)) {
			voters = append(voters, idOf(r))
		}
	}
	if len(voters) == 0 {
		voters = append(voters, f.Replica)
	}
	at := max(0, slices.Index(voters, f.Successor)) + c.transfers
	return Step{Action: Transfer, Epoch: c.epoch, To: voters[at%len(voters)], Reason: reason}
}

// shouldReturn reports whether the leadership should return to the last leader, because only a restore or an upgrade
// has ended its epoch. Each replica tries that once, since that copy may be unable to lead.
func (c *Copy) shouldReturn(f Facts, last *metapb.ShardLeader) bool {
	id := base.ReplicaID(last.GetReplicaId())
	return last.GetClosed() && !yielded(last) && c.returnedAfter < last.Epoch && id != f.Replica && f.reaches(id)
}

// yielded reports whether an epoch has ended in a planned hand-over, so that its last position is known.
func yielded(l *metapb.ShardLeader) bool { return l.GetClosed() && l.Position != nil }

// pinnedLeader returns the only replica that may lead a paused shard, or 0 if any may.
func pinnedLeader(d *metapb.RangeDescriptor) base.ReplicaID {
	if !d.GetShard().GetPaused() || d.ShardLeader.GetClosed() {
		return 0
	}
	return base.ReplicaID(d.ShardLeader.GetReplicaId())
}

// transfer transfers the leadership of the range to a replica, or waits until its node is up.
func (c *Copy) transfer(f Facts, to base.ReplicaID, reason string) Step {
	if slices.Contains(f.Down, to) {
		return Step{Reason: "the node of the shard's leader is down, and " + reason}
	}
	return Step{Action: Transfer, Epoch: c.epoch, To: to, Reason: reason}
}

// OnTransfer records an attempt to transfer the leadership. If the replica still leads afterwards, handOver tries the
// next voter.
func (c *Copy) OnTransfer(epoch uint64) {
	if epoch == c.epoch {
		c.transfers++
	}
}

// OnHeld records the answer of a replica to Fence.
func (c *Copy) OnHeld(epoch uint64, id base.ReplicaID, h Held) {
	if epoch == c.epoch {
		c.answers[id] = h
	}
}

// OnOwnFenceFailed records that the local copy could not answer Fence. After a planned hand-over, takeOver then stops
// waiting for the local copy, and asks the other copies.
func (c *Copy) OnOwnFenceFailed(epoch uint64) {
	if epoch == c.epoch {
		c.ownFenceFailed = true
	}
}

// OnLeading records that the local copy serves clients, and that a majority of the members of the given generation has
// all of its data.
func (c *Copy) OnLeading(epoch, generation uint64) {
	if epoch == c.epoch {
		c.leading, c.confirmedGeneration, c.yieldedAt = true, generation, nil
	}
}

// OnConfirmed records that writes are acknowledged by the members of the given generation, and that these hold
// everything that was acknowledged before.
func (c *Copy) OnConfirmed(epoch, generation uint64) {
	if epoch == c.epoch {
		c.confirmedGeneration = max(c.confirmedGeneration, generation)
	}
}

// OnYielded records that the local copy has stopped at the given position, which the successor has reached. If the copy
// could not stop, p is nil, and it has to lead again.
func (c *Copy) OnYielded(epoch uint64, p *Position) {
	if epoch == c.epoch {
		c.yieldedAt, c.leading = p, p != nil
	}
}

// OnFollowing records that the local copy follows the leader of an epoch.
func (c *Copy) OnFollowing(epoch uint64) { c.followedEpoch = max(c.followedEpoch, epoch) }

// OnRestarted resets the state after the database has restarted while the node kept running. A leading copy may have
// lost records that it had sent to other copies but not yet synced. So the copy never leads at the same epoch again,
// because it would write different records at the same positions.
func (c *Copy) OnRestarted() {
	ended := c.endedEpoch
	if c.chosen {
		ended = c.epoch
	}
	*c = Copy{endedEpoch: ended, relay: c.relay}
}

// Serves reports whether the local copy may serve clients at its epoch, as long as the replica holds its lease.
func (c *Copy) Serves(f Facts) bool {
	l := f.Descriptor.GetShardLeader()
	return f.Leads && c.leading && c.yieldedAt == nil && l.GetEpoch() == c.epoch &&
		c.epoch == Epoch(f.Descriptor, f.Term) && !l.Closed
}

// Confirmed reports whether the members that the current descriptor lists acknowledge writes, so that the next change
// of members is safe.
func (c *Copy) Confirmed(f Facts) bool {
	return (c.Serves(f) || c.isElected(f)) && c.confirmedGeneration >= f.Descriptor.Generation &&
		!desc.ConvertingAcks(f.Descriptor)
}

// PositionOf decodes a position.
func PositionOf(p *metapb.ShardPosition) Position { return Position{p.GetEpoch(), p.GetOffset()} }

// Proto encodes a position.
func (p Position) Proto() *metapb.ShardPosition {
	return &metapb.ShardPosition{Epoch: p.Epoch, Offset: p.Offset}
}
