package eval

import (
	"bytes"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
)

// This file decides which transactions may have intents in a range at the same time (docs/design/transactions.md).

// NoCeiling is the ceiling of an intent that has only locks so far.
const NoCeiling = math.MaxInt64

// Intents are the intents of a range, in the order of their arrival. The list is nil if there are none. Readers share
// the list and its elements, so neither is ever modified.
//
// Invariant: the range's revision < the ceiling of each intent <= the revision at which that intent commits.
type Intents []*kvpb.TxnIntent

// SameTxn reports whether two IDs are equal. It is much faster than proto.Equal.
func SameTxn(a, b *kvpb.TxnID) bool { return a.GetSeq() == b.GetSeq() && a.GetNode() == b.GetNode() }

// Find returns the intent of a transaction, or nil.
func (all Intents) Find(id *kvpb.TxnID) *kvpb.TxnIntent {
	for _, in := range all {
		if SameTxn(in.Prepare.Id, id) {
			return in
		}
	}
	return nil
}

// Ceiling returns the lowest ceiling, or NoCeiling.
func (all Intents) Ceiling() int64 {
	lowest := int64(NoCeiling)
	for _, in := range all {
		lowest = min(lowest, in.Ceiling)
	}
	return lowest
}

// Without returns the list without one of its intents.
func (all Intents) Without(in *kvpb.TxnIntent) Intents {
	i := slices.Index(all, in)
	return slices.Concat(all[:i], all[i+1:])
}

// WithCeiling returns a list in which an undecided intent is replaced by a copy with another ceiling, and that copy.
func (all Intents) WithCeiling(in *kvpb.TxnIntent, ceiling int64) (Intents, *kvpb.TxnIntent) {
	changed := &kvpb.TxnIntent{Prepare: in.Prepare, Ceiling: ceiling, Locks: in.Locks, Leases: in.Leases}
	all = slices.Clone(all)
	all[slices.Index(all, in)] = changed
	return all, changed
}

// Claim is the request of a transaction for an intent.
type Claim struct {
	Intent *kvpb.TxnIntent // with NoCeiling

	part      *pb.TxnRequest
	nowMicros int64
	readsAt   int64 // the revision that the range must reach for the part's reads
}

// NewClaim decodes a TxnPrepare that was proposed at the given time.
func NewClaim(c *kvpb.TxnPrepare, nowMicros int64) (*Claim, error) {
	part, intent := &pb.TxnRequest{}, &kvpb.TxnIntent{Prepare: c, Ceiling: NoCeiling}
	if err := decode(c.Part, part); err != nil {
		return nil, err
	}
	addLocks(intent, part)
	if Shares(c) {
		slices.SortStableFunc(intent.Locks, func(a, b *kvpb.TxnLock) int { return bytes.Compare(a.Start, b.Start) })
	}
	claim := &Claim{Intent: intent, part: part, nowMicros: nowMicros}
	for _, op := range part.Success {
		if at := op.GetRequestRange().GetRevision(); at <= nowMicros+CeilingAhead {
			claim.readsAt = max(claim.readsAt, at)
		}
	}
	return claim, nil
}

// Shares reports whether a transaction follows the rules for sharing a range. Otherwise its intent must be the
// only one in the range.
func Shares(c *kvpb.TxnPrepare) bool { return c.GetMode() != kvpb.PrepareMode_PREPARE_MODE_UNSPECIFIED }

// CommitRevision returns the revision of a transaction, given any of its parts and the highest of its ceilings.
//
// Two transactions that share a range may get equal ceilings from other ranges, but each needs its own revision. So
// revision % revisionSlots is the transaction's slot, and transactions with the same slot never share a range.
func CommitRevision(c *kvpb.TxnPrepare, ceiling int64) int64 {
	if !Shares(c) {
		return ceiling
	}
	return ceiling + (slot(c.Id)+revisionSlots-ceiling%revisionSlots)%revisionSlots
}

func slot(id *kvpb.TxnID) int64 {
	return int64((id.GetNode()*slotsPerNode + id.GetSeq()%slotsPerNode) % revisionSlots)
}

// Blocker returns an intent that keeps the claim out of a range, or nil. mayWait reports whether the transaction can
// wait for all such intents without a deadlock.
func (c *Claim) Blocker(all Intents) (blocker *kvpb.TxnIntent, mayWait bool) {
	full := !c.Fits(all)
	for _, in := range all {
		if !full && !c.conflicts(in) {
			continue
		}
		blocker = in
		if c.Intent.Prepare.InOrder {
			break
		}
		if !c.follows(in) {
			return in, false
		}
	}
	return blocker, blocker != nil
}

// Fits reports whether a range has room for the claim beside other intents.
func (c *Claim) Fits(all Intents) bool {
	if len(all) >= MaxIntents {
		return false
	}
	size := len(c.Intent.Prepare.Part)
	for _, in := range all {
		size += len(in.Prepare.Part)
	}
	return size <= maxSharedBytes
}

func (c *Claim) conflicts(in *kvpb.TxnIntent) bool {
	mine, theirs := c.Intent.Prepare, in.Prepare
	switch {
	case !Shares(mine), !Shares(theirs), slot(mine.Id) == slot(theirs.Id):
		return true
	case mine.Detach != nil, theirs.Detach != nil: // the keys of a lease are not known in advance
		return true
	case in.Ceiling <= c.readsAt:
		return true
	case in.Ceiling < c.nowMicros-theirs.PatienceMicros:
		// The intent may be stuck. A transaction that commits behind it could neither execute nor release its locks.
		return true
	}
	return writesOverlap(c.Intent.Locks, in.Locks) || writesOverlap(in.Locks, c.Intent.Locks)
}

// follows reports whether an intent cannot be waiting for the claim's transaction, not even indirectly.
func (c *Claim) follows(in *kvpb.TxnIntent) bool {
	mine, theirs := c.Intent.Prepare, in.Prepare
	if Shares(theirs) {
		return in.Ceiling < mine.MinCeiling // a transaction with ceilings waits only for lower ceilings
	}
	// The claim's transaction has the common anchor range to itself, so the other transaction is already decided.
	return !Shares(mine) && bytes.Equal(mine.Anchor, theirs.Anchor)
}

// writesOverlap reports whether a write lock in a overlaps any lock in b. Both lists are sorted by their start keys.
func writesOverlap(a, b []*kvpb.TxnLock) bool {
	for len(a) > 0 && len(b) > 0 {
		switch {
		case !a[0].Write || !before(b[0].Start, a[0].End):
			a = a[1:]
		case !before(a[0].Start, b[0].End):
			b = b[1:]
		default:
			return true
		}
	}
	return false
}
