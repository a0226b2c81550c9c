package leadership

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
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

// Recoveries returns how often a shard had been recovered when an epoch began.
func Recoveries(epoch uint64) uint64 { return epoch >> termBits }

// Position is a position in the log of a shard's data: the epoch of the last synced record, and its offset.
type Position struct{ Epoch, Offset uint64 }

// Compare orders positions by epoch, then by offset.
func (p Position) Compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, q.Epoch), cmp.Compare(p.Offset, q.Offset))
}

// PositionOf decodes a position.
func PositionOf(p *metapb.ShardPosition) Position { return Position{p.GetEpoch(), p.GetOffset()} }

// Proto encodes a position.
func (p Position) Proto() *metapb.ShardPosition {
	return &metapb.ShardPosition{Epoch: p.Epoch, Offset: p.Offset}
}

// The effects of conditions, as in package shard.
const (
	Degraded = metapb.Effect_EFFECT_DEGRADED
	Unfit    = metapb.Effect_EFFECT_UNFIT
	Blocked  = metapb.Effect_EFFECT_BLOCKED
)

// Held describes the data that a copy holds. The copy reports it after it has promised to refuse all lower epochs.
type Held struct {
	// Position is the end of the copy's log. During its initial data transfer, a copy reports the position that its
	// source had when the transfer started.
	Position Position
	Whole    bool // the initial data transfer has finished, so the copy can lead
	// History is the highest number that the copy has seen in the database's own count of leaders, such as PostgreSQL's
	// timeline. See shard.Origin.History.
	History uint64
	Heard   Position // latest position of its leader that the copy knows

	// These two fields only rank the copies that are safe (rank.go).
	LeadDelay time.Duration // estimate of the time that the copy needs before it can serve
	Effect    metapb.Effect // the worst effect of the copy's conditions

	// RolledBack is set if the copy's data was replaced by an older version, so that it may lack writes that it has
	// acknowledged. See CheckRolledBack.
	RolledBack bool

	// Crashed is set instead of RolledBack if the copy of an asynchronous shard has lost its memory. See async.go.
	Crashed bool
	// admitted is set in all answers once an election counts the crashed copies, and so takes the best that is left.
	admitted bool

	// belowFloor is set if the floor keeps the copy from leading. Next derives it from the answers (floor.go).
	belowFloor bool

	// NotServed is set if the shard is new or has been recovered, and the copy has neither served nor followed since.
	NotServed bool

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
	return h.CheckRolledBack(d)
}

// RolledBack describes a copy with AsyncHeld.RolledBack to an operator.
const RolledBack = "the data is older than what the copy has acknowledged"

// CheckRolledBack returns an error if the answer must not count, because the copy was rolled back. Like a lost copy, it
// could complete a majority that lacks an acknowledged write. The answer does count if the copy is at the position at
// which the last leader has stopped, or if the election relies on no acknowledgement anyway.
func (h Held) CheckRolledBack(d *metapb.RangeDescriptor) error {
	last := d.GetShardLeader()
	if !h.RolledBack || ChoosesByPosition(d) || yielded(last) && h.Position == PositionOf(last.Position) {
		return nil
	}
	return errors.New(RolledBack + ": start a copy that has the later writes, or see cairn shard recover")
}
