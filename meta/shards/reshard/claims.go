package reshard

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// CutPatience is how long a node repeats a failing Cut at least. The alternative is to copy all data over the network.
const CutPatience = 5 * time.Second

// BlockPatience is how long an outdated copy may keep its node from following a shard before it is set aside. Most
// copies can be dropped well before that, and leave nothing for an operator to delete.
const BlockPatience = 20 * time.Second

// ClaimFacts is what a node knows about an outdated copy.
type ClaimFacts struct {
	Node        base.NodeID
	Claim       *metapb.ShardCopy
	Overlapping []*metapb.ShardCopy // see CopyTable.Overlapping
	// Descriptors are from local replicas and from the index. They may be stale, overlap each other, and leave gaps.
	Descriptors  []*metapb.RangeDescriptor
	GroupDropped bool
	// Copies has the claimed copy and the other sources of Origin, by shard. It omits those that the storage lacks.
	Copies       map[uint32]OutdatedCopy
	CutFailedFor time.Duration // the time since the first failed Cut began, or 0
	OutdatedFor  time.Duration // the time since the node noticed that the copy is outdated
	CanSetAside  bool          // the storage is a shard.Salvager
	// Elsewhere has the position of a whole copy on another node, by shard, as that node has just reported it.
	Elsewhere map[uint32]leadership.Position
}

// OutdatedCopy is the state of a local copy.
type OutdatedCopy struct {
	Position leadership.Position
	Whole    bool
	InUse    bool // a call of Follow or Lead may be running
}

// ClaimAction is what the node does with an outdated copy.
type ClaimAction int

// Actions.
const (
	// WaitForClaim keeps the copy. The node repeats the decision with newer descriptors.
	WaitForClaim ClaimAction = iota
	// KeepCopy is like WaitForClaim, but the copy cannot be cut. So the node has no data of the shards that have
	// replaced it.
	KeepCopy
	// CutCopy claims the results of ClaimFacts.Origin, and calls the storage's Cut.
	CutCopy
	// DropCopy deletes the copy, and whatever a failed Cut has left of its results.
	DropCopy
	// SetCopyAside is like DropCopy, but the storage keeps the data, because some of it may have no other copy.
	SetCopyAside
	// ReleaseCopy ends the claim of a copy that the storage does not have. The results of its cut remain.
	ReleaseCopy
)

// ClaimStep is an action with its reason.
type ClaimStep struct {
	Action ClaimAction
	Reason string
}

// Origin returns the cut that has ended the claim's shard, or nil if no descriptor has it.
//
// If an operator has accepted the loss of the other copies, a copy that lagged at a split may be all that is left. The
// result then has that copy's position, so that the node cuts it. The new copies are below the start of their shards,
// like any lagging copy. That does not hold for a merge, whose start does not show whether both sources were complete.
func (f *ClaimFacts) Origin() *metapb.ShardCut {
	i := slices.IndexFunc(f.Descriptors, f.isResult)
	if i < 0 {
		return nil
	}
	origin, own := f.Descriptors[i].Shard.Origin, f.Copies[f.Claim.Shard]
	if own.Whole && slices.ContainsFunc(f.Descriptors, f.acceptsLoss) &&
		own.Position.Compare(leadership.PositionOf(origin.From[0].Position)) < 0 {
		origin = proto.CloneOf(origin)
		for _, part := range slices.Concat(origin.From, origin.To) {
			part.Position = own.Position.Proto()
		}
	}
	return origin
}

// acceptsLoss reports whether a result of the claim's shard would let this node lead with whatever data it has.
func (f *ClaimFacts) acceptsLoss(d *metapb.RangeDescriptor) bool {
	return f.isOwnHalf(d) && desc.IsVotingCopy(d, desc.ReplicaOn(d, f.Node).ReplicaId) && IsRecovering(d)
}

// IsRecovering reports whether an operator has accepted that the next leader of a shard may lack acknowledged writes.
func IsRecovering(d *metapb.RangeDescriptor) bool { return d.Shard.AcceptLoss || justRecovered(d) }

// isOwnHalf reports whether d is the latest state of a half of the claim's shard, and expects data on this node.
func (f *ClaimFacts) isOwnHalf(d *metapb.RangeDescriptor) bool {
	return f.isResult(d) && len(d.Shard.Origin.From) == 1 && f.isBlocked(d)
}

// isBlocked reports whether d is the latest state of a successor of the claim's shard, and expects data on this node.
func (f *ClaimFacts) isBlocked(d *metapb.RangeDescriptor) bool {
	own := desc.ReplicaOn(d, f.Node)
	return f.isSuccessor(d) && d.Generation == f.newest(d.Start).Generation && own != nil && own.Kind != desc.Witness
}

// justRecovered reports whether a shard has had no leader since its range was recovered without a quorum.
func justRecovered(d *metapb.RangeDescriptor) bool {
	return d.ShardLeader.GetEpoch() < leadership.Epoch(&metapb.RangeDescriptor{Recovery: d.Recovery}, 0 /* term */)
}

// DecideClaim returns the next step for an outdated copy.
func DecideClaim(f *ClaimFacts) ClaimStep {
	for _, other := range f.Overlapping {
		if other.Generation < f.Claim.Generation {
			return ClaimStep{WaitForClaim, fmt.Sprintf("the copy of shard %d is not cut yet", other.Shard)}
		}
	}
	_, exists := f.Copies[f.Claim.Shard]
	cutBegan, replaced := len(f.Overlapping) > 0, slices.ContainsFunc(f.Descriptors, f.isSuccessor)
	origin := f.Origin()
	fits := origin != nil && !slices.ContainsFunc(origin.From, f.lacks)
	need := f.need(fits || cutBegan)
	switch {
	case f.GroupDropped:
		return ClaimStep{DropCopy, "its group was dropped"}
	case !exists && (cutBegan || replaced):
		return ClaimStep{Action: ReleaseCopy}
	case need != "" && exists && f.CanSetAside && f.mustMakeRoom(origin, fits):
		return ClaimStep{SetCopyAside, "it cannot be cut, it is in the way of later shards, and " + need}
	case fits && (need != "" || f.CutFailedFor < CutPatience):
		return f.cut(origin)
	case need != "" && origin != nil && !cutBegan:
		return ClaimStep{KeepCopy, "it cannot be cut, and " + need}
	case need != "":
		return ClaimStep{WaitForClaim, need}
	case fits || cutBegan:
		return ClaimStep{DropCopy, "the storage has failed to cut it, and other nodes hold the new shards"}
	case replaced:
		return ClaimStep{DropCopy, "the shard has split or merged without this copy"}
	}
	return ClaimStep{DropCopy, "the shard has moved"}
}

// mustMakeRoom reports whether a copy that may still be needed should be set aside. Its node has acknowledged nothing
// in the shards that the copy blocks, so it may then join them with empty copies. fits tells whether the copy has all
// that origin needs.
func (f *ClaimFacts) mustMakeRoom(origin *metapb.ShardCut, fits bool) bool {
	if fits {
		// Cut has failed. A later call may succeed, and only that can help a result that no other node holds.
		return f.CutFailedFor >= BlockPatience &&
			!slices.ContainsFunc(origin.To, func(p *metapb.ShardPart) bool { return !f.isHeldElsewhere(p.Id) })
	}
	return slices.ContainsFunc(f.Descriptors, func(d *metapb.RangeDescriptor) bool {
		// A recovery waits for this node, which will salvage the keys of that shard.
		return f.isBlocked(d) && (IsRecovering(d) || f.OutdatedFor >= BlockPatience && f.isHeldElsewhere(d.Shard.Id))
	})
}

// isHeldElsewhere reports whether another node has a whole copy of a shard that is not behind the outdated copy.
func (f *ClaimFacts) isHeldElsewhere(shard uint32) bool {
	other, ok := f.Elsewhere[shard]
	return ok && other.Compare(f.Copies[f.Claim.Shard].Position) >= 0
}

// DecideUnclaimed returns DropCopy or KeepCopy for a copy without a claim that is in the way of another shard.
// ClaimFacts.Claim has the shard and the span that the storage reports. Only an ancestor of the present shards is
// dropped. In a modulo group, Follow would replace the same data.
func DecideUnclaimed(f *ClaimFacts) ClaimStep {
	for _, d := range f.Cover() {
		recovered := leadership.Epoch(&metapb.RangeDescriptor{Recovery: d.Recovery}, 0 /* term */)
		switch {
		case d.Shard.Id <= f.Claim.Shard || len(d.Shard.Origin.GetFrom()) == 0:
			return ClaimStep{KeepCopy, fmt.Sprintf("shard %d is not its successor", d.Shard.Id)}
		case f.Copies[f.Claim.Shard].Position.Epoch < recovered:
			reason := fmt.Sprintf("it may have writes that the recovery of shard %d has lost", d.Shard.Id)
			return ClaimStep{KeepCopy, reason}
		}
	}
	if need := f.need(true /* counted */); need != "" {
		return ClaimStep{KeepCopy, need}
	}
	return ClaimStep{DropCopy, "the storage had old data of this shard, and other nodes hold its successors"}
}

func (f *ClaimFacts) cut(origin *metapb.ShardCut) ClaimStep {
	for _, source := range origin.From {
		if f.Copies[source.Id].InUse { // a late Follow would create the source again
			return ClaimStep{WaitForClaim, fmt.Sprintf("the replica of shard %d has not ended yet", source.Id)}
		}
	}
	return ClaimStep{Action: CutCopy}
}

// lacks reports whether the node has no whole copy of a source at exactly its closing position.
func (f *ClaimFacts) lacks(source *metapb.ShardPart) bool {
	c := f.Copies[source.Id]
	return !c.Whole || c.Position != leadership.PositionOf(source.Position)
}

// need returns why some key of the copy may still be needed, or "". counted is set if the leader may have counted the
// copy among those that hold the new shards.
func (f *ClaimFacts) need(counted bool) string {
	cover := f.Cover()
	if cover == nil {
		return "the present shards of its span are not known yet"
	}
	for _, d := range cover {
		if reason := f.neededBy(d, counted); reason != "" {
			return reason
		}
	}
	// A descriptor only shows that other copies existed once. Their nodes may have been lost since.
	_, exists := f.Copies[f.Claim.Shard]
	for _, d := range cover {
		if exists && !f.isHeldElsewhere(d.Shard.Id) {
			return fmt.Sprintf("no other node has confirmed that it holds shard %d", d.Shard.Id)
		}
	}
	return ""
}

// Cover returns the shards that own the claim's span, in key order. It returns nil if one of them is unknown.
func (f *ClaimFacts) Cover() (out []*metapb.RangeDescriptor) {
	for key := f.Claim.Start; ; {
		d := f.newest(key)
		if d == nil || d.Generation < f.Claim.Generation {
			return nil
		}
		out, key = append(out, d), d.End
		if len(key) == 0 || !contains(f.Claim, key) {
			return out
		}
	}
}

func (f *ClaimFacts) neededBy(d *metapb.RangeDescriptor, counted bool) string {
	id, epoch := d.Shard.Id, d.ShardLeader.GetEpoch()
	switch own := desc.ReplicaOn(d, f.Node); {
	case id == f.Claim.Shard && own != nil && own.Kind != desc.Witness:
		return "the node is still a member of the shard"
	case justRecovered(d):
		return fmt.Sprintf("shard %d has had no leader since its recovery", id) // this may be its last data
	case !d.Shard.Unsettled || !f.isResult(d): // only a settled shard splits or merges again
	case counted:
		return fmt.Sprintf("shard %d is not settled", id)
	case epoch <= d.Shard.EpochFloor:
		// A leader proves that another node has cut its copy. This node cannot wait until the shard is settled, because
		// that leader may need it for a majority.
		return fmt.Sprintf("shard %d has had no leader yet", id)
	}
	return ""
}

// newest returns the descriptor with the highest generation that contains a key, or nil.
func (f *ClaimFacts) newest(key []byte) (best *metapb.RangeDescriptor) {
	for _, d := range f.Descriptors {
		if contains(d, key) && d.Generation > best.GetGeneration() {
			best = d
		}
	}
	return best
}

// IsSource reports whether a shard was cut directly from the shard of a claim.
func IsSource(claim *metapb.ShardCopy, d *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Shard.Origin.GetFrom(), func(p *metapb.ShardPart) bool { return p.Id == claim.Shard })
}

func (f *ClaimFacts) isResult(d *metapb.RangeDescriptor) bool { return IsSource(f.Claim, d) }

// isSuccessor reports whether a later shard owns keys of the claim's shard.
func (f *ClaimFacts) isSuccessor(d *metapb.RangeDescriptor) bool {
	return d.Shard.Id != f.Claim.Shard && d.Generation > f.Claim.Generation &&
		(contains(d, f.Claim.Start) || contains(f.Claim, d.Start))
}
