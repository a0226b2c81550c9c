package replacement

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
)

// Facts are what one pass has learned.
type Facts struct {
	// Descriptor is the shard's descriptor after the result of Mark was applied. If it is nil, either Dropped is set,
	// or Unavailable has the reason.
	Descriptor  *metapb.RangeDescriptor
	Dropped     bool
	Unavailable string
	Answers     []Answer // one for each replica that Asked has returned
	Now         base.Instant
	NowMicros   int64 // Unix time
}

// Answer is the answer of one copy.
type Answer struct {
	Replica  *metapb.Replica
	Progress *metapb.ReplacementProgress // nil if the copy has not answered
	Error    string                      // why it has not
}

// Driver decides the passes of one operation. It only remembers since when copies have kept it waiting, so a new
// Driver can take over at any time. The zero value is ready for use. It is not safe for concurrent use.
type Driver struct {
	silentSince map[uint64]base.Instant // by replica

	// During the step Complete:
	reportedSince map[report]base.Instant
	votersDoneAt  base.Instant
}

// report is what a copy has said about an unfinished step.
type report struct {
	replica   uint64
	activity  string
	bytesDone int64
}

// pass changes a private copy of the operation.
type pass struct {
	Facts
	op   *metapb.Operation
	r    *metapb.Replacement // op.Replacement
	lost map[uint64]bool     // the replicas that have been silent for too long
}

// Next returns the next record of a running operation, or nil if the present one is recent enough.
func (d *Driver) Next(op *metapb.Operation, f Facts) *metapb.Operation {
	f.Answers = d.limitOutage(op.Replacement, f)
	next := operation.Changed(op, f.NowMicros, func(op *metapb.Operation) {
		op.Waiting, op.BytesTotal, op.BytesLeft = "", 0, 0
		p := &pass{Facts: f, op: op, r: op.Replacement, lost: d.observe(op.Replacement.Step, f)}
		p.decide()
	})
	progressed := next.Waiting != op.Waiting || next.BytesLeft != op.BytesLeft
	if next.State != op.State || !proto.Equal(next.Replacement, op.Replacement) ||
		progressed && f.NowMicros-op.ChangedUnixMicros >= progressInterval.Microseconds() {
		return next
	}
	return nil
}

// limitOutage returns the answers, with a failure for each copy that the stopped shard should no longer wait for.
func (d *Driver) limitOutage(r *metapb.Replacement, f Facts) []Answer {
	reportedSince, votersDoneAt := d.reportedSince, d.votersDoneAt
	d.reportedSince, d.votersDoneAt = map[report]base.Instant{}, 0
	if r.Step != Complete || len(f.Answers) == 0 {
		return f.Answers
	}
	votersDone := r.SourceDone && !slices.ContainsFunc(f.Answers, func(a Answer) bool {
		return desc.IsVotingCopy(f.Descriptor, a.Replica.ReplicaId) && !a.Progress.GetDone()
	})
	if votersDone {
		d.votersDoneAt = cmp.Or(votersDoneAt, f.Now)
	}
	answers := slices.Clone(f.Answers)
	for i, a := range answers {
		if a.Progress.GetDone() || a.Progress.GetFailure() != "" {
			continue
		}
		last := report{a.Replica.ReplicaId, cmp.Or(a.Progress.GetActivity(), "working"), a.Progress.GetBytesDone()}
		d.reportedSince[last] = cmp.Or(reportedSince[last], f.Now)
		switch {
		case votersDone && f.Now.Sub(d.votersDoneAt) >= observerGrace:
			answers[i].Progress = &metapb.ReplacementProgress{Failure: "the copy is slower than the voting copies"}
		case r.Kind == restore && f.Now.Sub(d.reportedSince[last]) >= stallTimeout:
			failure := fmt.Sprintf("no progress for %s (%s)", stallTimeout, last.activity)
			answers[i].Progress = &metapb.ReplacementProgress{Failure: failure}
		}
	}
	return answers
}

// observe returns the replicas that have given no answer in any pass for the patience of the step.
func (d *Driver) observe(step metapb.ReplacementStep, f Facts) (lost map[uint64]bool) {
	patience := shortPatience
	if step == Prepare || step == Finish {
		patience = longPatience
	}
	silentSince, lost := map[uint64]base.Instant{}, map[uint64]bool{}
	for _, a := range f.Answers {
		if id := a.Replica.ReplicaId; a.Progress == nil {
			silentSince[id] = cmp.Or(d.silentSince[id], f.Now)
			lost[id] = f.Now.Sub(silentSince[id]) >= patience
		}
	}
	d.silentSince = silentSince
	return lost
}

func (p *pass) decide() {
	r, d := p.r, p.Descriptor
	switch mark := d.GetShard().GetReplacement(); {
	case p.Dropped:
		p.end(metapb.OperationState_OPERATION_STATE_FAILED, "the shard group was dropped")
	case d == nil:
		p.op.Waiting = p.Unavailable
	case d.Shard.Lineage.GetId() == r.Id && r.Step != Finish:
		r.Step = Finish
	case r.Step == Finish:
		p.finish()
	case r.Step == Discard && r.Failure == "":
		p.end(metapb.OperationState_OPERATION_STATE_CANCELLED, "cancelled; the shard keeps its data")
	case r.Step == Discard:
		p.end(metapb.OperationState_OPERATION_STATE_FAILED, r.Failure+"; the shard keeps its data")
	case r.Step != Check && (mark.GetId() != r.Id || mark.State == desc.Discarded):
		p.fail("the shard could not reach sys, or cairn recover or another operation has changed it")
	case !desc.IsVotingCopy(d, r.Source):
		p.retry("the copy that built the new data has moved")
	case r.Kind == upgrade && d.ShardLeader.GetReplicaId() != r.Source:
		p.retry("the leader has changed")
	case IsMarked(r, d):
		p.build()
	case d.Shard.Paused:
		p.op.Waiting = desc.ShardPaused
	default:
		p.op.Waiting = "the shard has no leader"
	}
}

// build handles the answers to a step before the switch.
func (p *pass) build() {
	r, step, pending := p.r, p.r.Step, false
	for _, a := range p.Answers {
		switch id := a.Replica.ReplicaId; {
		case p.lost[id] || a.Progress.GetFailure() != "":
			p.onFailure(a)
		case a.Progress.GetDone():
			p.onDone(a)
		default:
			pending = true
			p.showProgress(a)
		}
		if p.op.Replacement != r || r.Step == Discard {
			return
		}
	}
	switch {
	case !p.enoughCopiesRemain():
		p.fail("too few copies could run the new data: " + strings.Join(r.Notes, "; "))
	case pending:
	case step != Stop && !r.SourceDone:
		r.SourceDone = true
	case step == Complete:
		r.Step, r.SourceDone = Switch, false
	default:
		r.Step, r.SourceDone = step+1, false
	}
}

// onFailure goes back if the operation needs the copy, and leaves the copy out otherwise.
func (p *pass) onFailure(a Answer) {
	r, id := p.r, a.Replica.ReplicaId
	refuses := a.Progress != nil
	switch {
	case r.Step == Stop && refuses: // the new data would lack writes that it must have
		p.fail(a.String())
	case r.Kind == restore && id == r.Source && !refuses:
		p.retry(a.String())
	case r.Step == Stop && wantsLatest(r) && !slices.Contains(r.FormerSources, id): // elected during the restore
		p.fail(a.String() + "; that leader's last writes may not be in the archive: repeat the restore")
	case id == r.Source, desc.IsVotingCopy(p.Descriptor, id) && (r.Kind == upgrade || r.Step == Check && refuses):
		p.fail(a.String())
	default:
		r.Builders, r.Failed = without(r.Builders, id), append(r.Failed, id)
		p.note(a.String() + "; it will copy the new data from the leader")
	}
}

func (p *pass) onDone(a Answer) {
	r, result := p.r, a.Progress.Result
	r.History = max(r.History, a.Progress.History)
	p.note(a.Progress.Notes...)
	switch id := a.Replica.ReplicaId; {
	case id != r.Source && a.Progress.Skipped:
		r.Builders = without(r.Builders, id)
	case id != r.Source || result == "" || result == r.Result:
	case len(result) > maxTextBytes:
		p.fail(fmt.Sprintf("the storage has returned a result of more than %d bytes", maxTextBytes))
	case r.SourceDone: // the other copies may have built on the earlier result
		p.retry(fmt.Sprintf("%s has repeated a step with another result", base.NodeID(a.Replica.NodeId)))
	default:
		r.Result = result
	}
}

// enoughCopiesRemain reports whether the shard could acknowledge writes without the copies that have failed.
func (p *pass) enoughCopiesRemain() bool {
	d := p.Descriptor
	var nodes []base.NodeID
	for _, r := range d.Replicas {
		if desc.IsVotingCopy(d, r.ReplicaId) && !slices.Contains(p.r.Failed, r.ReplicaId) {
			nodes = append(nodes, base.NodeID(r.NodeId))
		}
	}
	if desc.HasInSyncSet(d) {
		return len(nodes) >= int(d.Shard.MinCopies)
	}
	return desc.HasQuorum(d, func(n base.NodeID) bool { return slices.Contains(nodes, n) })
}

// finish waits until the shard serves with the new data.
func (p *pass) finish() {
	if len(p.Answers) == 0 {
		p.end(metapb.OperationState_OPERATION_STATE_FAILED,
			"the shard has switched, but cairn recover or another operation has changed it since")
		return
	}
	switch a := p.Answers[0]; {
	case p.lost[a.Replica.ReplicaId]:
		p.end(metapb.OperationState_OPERATION_STATE_FAILED, fmt.Sprintf("the shard has switched, but has no leader "+
			"(%s): see cairn shard show; if all copies of the new data are lost, run cairn shard restore", a))
	case a.Progress.GetFailure() != "":
		p.end(metapb.OperationState_OPERATION_STATE_DONE, "the shard serves the new data, but "+a.String())
	case a.Progress.GetDone():
		p.note(a.Progress.Notes...)
		p.end(metapb.OperationState_OPERATION_STATE_DONE, "the shard serves the new data")
	default:
		p.showProgress(a)
	}
}

// retry starts again with another source, or fails if there is none.
func (p *pass) retry(reason string) {
	p.r.FormerSources = append(p.r.FormerSources, p.r.Source)
	next := newAttempt(p.Descriptor, p.r)
	if next.Source == 0 || len(next.FormerSources) >= maxAttempts {
		p.fail(reason)
		return
	}
	p.op.Replacement, p.r = next, next
	p.note("started again: " + reason)
}

func (p *pass) fail(reason string) { p.r.Step, p.r.Failure = Discard, clip(reason) }

func (p *pass) end(state metapb.OperationState, outcome string) {
	p.op.State, p.op.Outcome = state, outcome
}

func (p *pass) note(notes ...string) {
	for _, n := range notes {
		n = clip(n)
		if len(p.r.Notes) < maxNotes && !slices.Contains(p.r.Notes, n) {
			p.r.Notes = append(p.r.Notes, n)
		}
	}
}

func (p *pass) showProgress(a Answer) {
	total := max(a.Progress.GetBytesTotal(), 0)
	p.op.BytesTotal += uint64(total)
	p.op.BytesLeft += uint64(max(total-a.Progress.GetBytesDone(), 0))
	p.op.Waiting = strings.TrimPrefix(p.op.Waiting+"; "+a.String(), "; ")
}

// String describes an answer that is not done.
func (a Answer) String() string {
	text := cmp.Or(a.Error, a.Progress.GetFailure(), a.Progress.GetActivity(), "working")
	return fmt.Sprintf("%s: %s", base.NodeID(a.Replica.NodeId), clip(text))
}

func clip(s string) string { return strings.ToValidUTF8(s[:min(len(s), maxTextBytes)], "") }

func without(ids []uint64, id uint64) []uint64 {
	return slices.DeleteFunc(ids, func(other uint64) bool { return other == id })
}
