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
//     that is equally safe and fitter is preferred (rank.go).
//  3. Open: the leader writes its epoch to the range's descriptor. The other replicas see it there, and their copies
//     follow.
//  4. Lead: the database writes a first record, and serves clients once a majority has it.
//
// For a planned hand-over the leader stops, waits until its successor holds everything, and closes its epoch. The
// descriptor then records the position at which the epoch ended. A successor whose copy is at exactly that position
// need not ask the other copies, and starts during its election (standing.go).
//
// In a shard with witnesses, a majority of the voters says nothing about the data. Its descriptor lists the copies that
// are in sync instead (insync.go), and that list replaces the comparison of positions (choose_insync.go).
//
// An asynchronous shard relaxes steps 2 and 4 (async.go), and limits what a failover may lose (floor.go).
//
// A leader that is alive but blocked is replaced only by a better copy, and only after a wait (patience.go).
//
// A Copy is the state machine of one local copy. It derives the next step from the descriptor and the replica's role,
// so a lost step is derived again, on whatever node. It does no I/O: node/shards carries out the steps.
//
// Start reading at Copy.Next (next.go). The rules that choose a new leader are in choose.go.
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
// node/store/lent.go reports the leases to a Lender, node/shards/agentclient sends its requests, and shard/agent
// receives them.
package leadership

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// Facts are the inputs from which a Copy derives its next step.
type Facts struct {
	Descriptor *metapb.RangeDescriptor // as the local replica has applied it
	Replica    base.ReplicaID          // the local replica
	Term       uint64                  // its Raft term
	Leads      bool                    // the replica leads in Term, and has applied all earlier terms; see Standing
	Campaigns  bool                    // the replica is a candidate in Term after a hand-over; see Standing
	Successor  base.ReplicaID          // the replica that should take over; 0: none
	Down       []base.ReplicaID        // replicas whose node does not support this one

	StopForCut bool   // a split or merge waits for the leader to stop
	Impairment string // why the local copy fails requests that another leader could serve, or ""
	Obstacle   string // why the local copy should not have become the leader, or ""

	Policy *metapb.PlacementPolicy // of the shard's group; nil while it is unknown
	// NeverLeads tells for each replica whether Policy.NeverLead excludes its node. It omits the replicas for which
	// that is unknown, and may be nil if neither the policy nor the descriptor bans any.
	NeverLeads map[base.ReplicaID]bool
	Now        base.Instant
	UnixMicros int64 // the wall clock, which only the brake uses

	FailoverAfter time.Duration // only needed if Leads is set
	BlockedEpochs int           // the result of BlockedEpochs.Before; only Patience needs it

	// The remaining fields are only needed for a shard with an in-sync set.
	LeaveReason string // why writes should not wait for the local copy, or ""
	HasLease    bool
	Probing     bool // a Probe may yet show that the local copy is cut off, and not its followers
	Peers       map[base.ReplicaID]Peer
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
	// AfterCrashes is set in a Propose step whose leader may lack even writes that a majority had received (async.go).
	AfterCrashes bool
	// Subject is the node whose copy enters or leaves the in-sync set, if Reason is about nothing else.
	Subject base.NodeID
}

// Copy is the state machine of a local copy. The zero value is ready for use. It is not safe for concurrent use.
type Copy struct {
	// epoch is the epoch in which the replica leads the range or campaigns, or else 0. The fields from answers to
	// reviewAt describe that epoch, and are reset when it changes.
	//
	// Invariant: after Next, epoch == 0 or epoch == Epoch(Facts.Descriptor, Facts.Term).
	epoch uint64

	// answers has the answers to Fence. Each of those copies refuses all epochs below epoch, so no former leader can
	// change what the copy holds.
	answers map[base.ReplicaID]Held
	// acceptLoss is the shard's setting AcceptLoss. It changes what a lost copy answers.
	//
	// Invariant: all answers were given under this setting.
	acceptLoss bool
	// ownFenceFailed reports that the local copy has failed a Fence. A later call may have added its answer.
	ownFenceFailed bool
	// Each of these times belongs to one wait of the election. It is 0 until that wait begins.
	rankingSince     base.Instant // see rankPatience
	compareUntil     base.Instant // see comparePatience
	retryFailedUntil base.Instant // see lossPatience
	resumeUntil      base.Instant // see resumePatience
	crashes          crashes

	// chosen reports that the copy has proposed itself as the leader, or was asked to lead. A restart of the storage
	// then ends the epoch, because the copy may no longer hold what it has answered or sent.
	chosen bool
	// electedUnfit reports that the copy was chosen in a failover although it was Unfit.
	//
	// Invariant: electedUnfit implies chosen.
	electedUnfit bool
	// leading reports that the copy has completed Lead, and that no Yield has failed since.
	//
	// Invariant: leading implies chosen, and leading implies epoch > endedEpoch.
	leading bool
	// confirmedGeneration is the latest generation whose members acknowledge writes, and have all earlier ones. The
	// members may change only while it equals the generation of the descriptor.
	//
	// Invariant: confirmedGeneration <= Facts.Descriptor.Generation. It does not decrease while the copy leads.
	confirmedGeneration uint64
	// addressChanged reports that a member has got a new endpoint since the last Confirm began.
	addressChanged bool
	// failedGeneration is the latest generation whose Confirm has failed.
	failedGeneration uint64
	// yieldedAt is the position at which the copy has stopped for a hand-over, or nil.
	//
	// Invariant: the copy does not serve while yieldedAt != nil.
	yieldedAt *Position
	// transfers counts the attempts to transfer the leadership. It selects the voter for the next attempt.
	transfers int
	peers     map[base.ReplicaID]*peerHistory // only for a shard with an in-sync set
	reviewAt  base.Instant                    // see ReviewAt

	// The following fields outlast an epoch. A restart of the storage keeps only endedEpoch, failedYield and relay.

	// followedEpoch is the epoch whose leader the copy follows. It is reset to 0 when followedAs changes, so that
	// Follow is repeated.
	followedEpoch uint64
	followedAs    duty
	// endedEpoch is the latest epoch in which the copy was chosen to lead before its storage restarted, or that it has
	// given up (see blocksRepair).
	//
	// Invariant: Next returns Lead only at epochs above endedEpoch. So no two records have the same position.
	endedEpoch uint64
	// failedYield is the epoch whose Yield has failed, until the copy leads again (see resumes).
	failedYield uint64
	// returnedAfter is the latest epoch to whose leader the replica has returned the leadership (see shouldReturn).
	returnedAfter uint64
	// gaveWayAt is the latest epoch at which the copy has given way to a fitter one (see seekFitterInSync).
	gaveWayAt uint64
	relay     relay
	trust     trust
	async     bool // the shard is asynchronous
}

// duty is the part of a follower's own membership whose change repeats Follow within an epoch.
type duty struct{ observes, inSet bool }

func isVoter(r *metapb.Replica) bool {
	inNew, inOld := desc.Votes(r.Role)
	return inNew || inOld
}

func (c *Copy) propose(f Facts, l *metapb.ShardLeader) Step {
	l.Epoch, l.ReplicaId, l.NodeId = c.epoch, uint64(f.Replica), desc.Replica(f.Descriptor, f.Replica).GetNodeId()
	l.LossEpoch = f.Descriptor.ShardLeader.GetLossEpoch()
	if !l.Closed && PossibleLoss(f.Descriptor, l) != "" {
		l.LossEpoch = l.Epoch
	}
	return Step{Action: Propose, Epoch: c.epoch, Leader: l}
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
// all of its data. In an asynchronous shard, only Confirm shows the latter.
func (c *Copy) OnLeading(epoch, generation uint64) {
	if epoch != c.epoch {
		return
	}
	c.leading, c.yieldedAt, c.failedYield = true, nil, 0
	if !c.async {
		c.confirmedGeneration = generation
	}
}

// OnConfirmed records that writes are acknowledged by the members of the given generation, and that these hold
// everything that was acknowledged before.
func (c *Copy) OnConfirmed(epoch, generation uint64) {
	if epoch == c.epoch {
		c.confirmedGeneration = max(c.confirmedGeneration, generation)
	}
}

// OnAddressChanged records that the database of another replica has a new endpoint. A leader then repeats Confirm.
func (c *Copy) OnAddressChanged() { c.addressChanged = c.chosen }

// OnConfirming records that a call of Confirm is about to pass the present endpoints on. It reports whether one of them
// has changed. If the call then fails, the caller must call OnAddressChanged again.
func (c *Copy) OnConfirming() (addressChanged bool) {
	addressChanged, c.addressChanged = c.addressChanged, false
	return addressChanged
}

// OnYielded records that the local copy has stopped at the given position, which the successor has reached. If the copy
// could not stop, p is nil, and it has to lead again.
func (c *Copy) OnYielded(epoch uint64, p *Position) {
	if epoch != c.epoch {
		return
	}
	c.yieldedAt, c.leading = p, p != nil
	if p == nil {
		c.failedYield = epoch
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
	*c = Copy{endedEpoch: ended, relay: c.relay, failedYield: c.failedYield}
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
	return c.Serves(f) && c.confirmedGeneration >= desc.GenerationIgnoringFloor(f.Descriptor) &&
		!desc.ConvertingAcks(f.Descriptor)
}
