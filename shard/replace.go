package shard

import "context"

// Replacer is an optional interface of a Storage. It lets Cairn replace the data of a shard, by a backup (cairn shard
// restore) or by the same data in a new format (cairn shard upgrade).
//
// The copies build the new data beside their present data. Cairn then commits the switch, which begins a new Lineage,
// and elects a leader among the copies that have the new data. Until the switch, the present data must stay usable.
type Replacer interface {
	// Replace starts a step in the background, unless it has been started for r.ID, and reports its state. It must
	// return within a second. Cairn repeats the call several times a second, also after the step is done. After a
	// restart, the storage continues the step, repeats it, or reports a Failure. An error only makes Cairn ask again.
	//
	// A step that the storage does not need is done at once. The node may have no copy, or a damaged one. A cancelled
	// call may arrive late: change nothing if ctx has already ended.
	Replace(ctx context.Context, r Replacement) (Progress, error)
	// Discard ends the steps of a replacement that will never switch, and deletes what they have built. When it
	// returns, the present data must be ready for Fence and Follow. The deletion may continue in the background. Cairn
	// calls Discard before those methods, also on a node that was down, and repeats it until it succeeds.
	Discard(ctx context.Context, id ID, replacement uint64) error
	// Switch moves the copy to a lineage. Once a shard's data has been replaced, Cairn calls it before every Fence,
	// Follow and Replace. It does nothing, without delay, if the copy has l.ID already. Otherwise it fails if the copy
	// has accepted an epoch above e, or else does the following, so that a repeated call completes it after a crash:
	//
	//  1. It stops the copy, accepts e, and sets the present data aside, if there is any (see Divergence.SetAside).
	//  2. If l.Prepared is set, and the data that the replacement l.ID has built still exists, that data becomes a
	//     whole copy, at a position above zero. Otherwise the copy is Missing, and Follow creates it like a new one.
	//  3. It stores l.ID, until Drop.
	Switch(ctx context.Context, id ID, e Epoch, l Lineage) error
}

// Lineage is the data of a shard from one replacement to the next. Positions of different lineages are not comparable.
type Lineage struct {
	ID       uint64 // Replacement.ID of the replacement that began it
	Prepared bool   // the local copy has completed StepComplete in time
}

// ReplacementKind tells where the new data comes from.
type ReplacementKind string

// Kinds of replacements.
const (
	// Restore takes the data from a backup. The source is any voting copy, and the shard need not have a leader. After
	// StepCheck, other copies that fail are left out, if enough remain. Its options are "to-time" (RFC 3339), "to-lsn"
	// or "latest" ("true").
	Restore ReplacementKind = "restore"
	// Upgrade converts the present data, and must keep every acknowledged write. The source is the leader. A failure of
	// any voting copy ends the upgrade. Its option is "bin-dir".
	Upgrade ReplacementKind = "upgrade"
)

// Step is a step of a replacement. A step for all copies runs on the source first, and then on the others at once.
type Step int

// The steps, in their order.
const (
	// StepCheck finds out on all copies whether the replacement can succeed. It leaves nothing behind, because a dry
	// run ends here, without Discard.
	StepCheck Step = iota + 1
	// StepPrepare builds on all copies as much as is possible while the shard serves. Leaders may change meanwhile.
	StepPrepare
	// StepStop shuts the latest leader down in order, if there is one. It has just lost its lease, but no copy has been
	// fenced, so its followers still replicate. No copy gets Fence, Follow or Lead from now until Switch or Discard.
	StepStop
	// StepComplete completes the new data on all copies, durably. Any of them may lead afterwards, so they must all
	// have the same log as the source.
	StepComplete
	// StepFinish runs on the leader after the switch, while it serves. A failure is only reported.
	StepFinish
)

// Replacement asks the local copy for one step.
type Replacement struct {
	ID    uint64 // identifies the attempt; a later attempt has a higher number
	Shard ID
	Kind  ReplacementKind
	// Options are those of Kind, and any that the operator has added with --option. StepCheck refuses unknown ones.
	Options map[string]string
	Step    Step
	Replica uint64 // Member.Replica of the local copy
	Source  Member // the copy that builds the new data first
	Members []Member
	Epoch   Epoch  // of the shard's latest leader, or 0
	History uint64 // of that leader; final from StepStop until the switch
	Result  string // the source's latest Progress.Result that was not empty
}

// Progress is the state of a step on one copy.
type Progress struct {
	Done bool
	// Skipped is set with Done by a copy other than the source that builds no new data. It gets no further steps, and
	// copies the leader after the switch.
	Skipped bool
	// Failure is the reason why the step cannot succeed, and what the operator should do.
	Failure string
	// Activity says what the step is doing, such as "replaying WAL". It and the sizes are optional.
	Activity              string
	BytesDone, BytesTotal int64

	// The remaining fields count only with Done.

	// Notes tell the operator what will happen (StepCheck), or what has happened.
	Notes []string
	// Result is what the source passes on to the other copies and to later steps, in at most 4 KiB. If it changes after
	// the step was done, Cairn discards the attempt.
	Result string
	// History is the highest ServerInfo.History that the new data or its archive has used. The next leader gets a
	// higher one.
	History uint64
}
