package apply

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This file has the commands of transactions over several ranges (docs/design/transactions.md). meta/txn sends the
// commands, and kv/eval evaluates their keys.

// Locked reports that a command or read had no effect, and must wait until a range has resolved an intent. The store
// waits and retries. If the wait is too long, the store returns the error, which unwraps to a *base.Throttled.
type Locked struct {
	Range base.RangeID
	By    *kvpb.TxnID
	Claim *eval.Claim // set if the command is a TxnPrepare
}

func (e *Locked) Error() string { return e.Unwrap().Error() }

func (e *Locked) Unwrap() error {
	return &base.Throttled{
		What: fmt.Sprintf("keys of %s, which a transaction of %s has locked",
			e.Range, base.NodeID(e.By.GetNode())),
		RetryAfter: base.ThrottleRetry,
	}
}

func (p *pass) lockedBy(in *kvpb.TxnIntent) *Locked { return &Locked{Range: p.id, By: in.Prepare.Id} }

// lockedError returns the error of a command that needs a range without intents.
func (p *pass) lockedError() *Locked { return p.lockedBy(p.intents[len(p.intents)-1]) }

// covers reports whether a range contains all of [start, end).
func covers(d *metapb.RangeDescriptor, start, end []byte) bool {
	return desc.Contains(d, base.KeyspaceID(d.KeyspaceId), start) && (len(d.End) == 0 || !desc.EndAfter(end, d.End))
}

// MayQueue reports whether a prepare may be made to wait for the range's intents. If the prepare was planned before a
// split or a merge, it could wait out of key order, or for its own transaction. The range must then refuse it at once.
func (v *View) MayQueue(c *kvpb.TxnPrepare) bool {
	return covers(v.Descriptor, c.Start, c.End) && v.Intents.Find(c.Id) == nil
}

// prepare stores an intent. If the range cannot do so now, it declines with an empty response. An error would make the
// router retry, while the coordinator must first release its other ranges: a merge or another transaction may be
// waiting for them.
//
// If other intents are in the way, the transaction waits (Locked) only if that cannot deadlock. Otherwise the response
// is Busy, and the coordinator starts again in key order.
func (p *pass) prepare(c *kvpb.TxnPrepare, cmd *kvpb.Command, proposedHere bool) (cmdResult, error) {
	switch ks := base.KeyspaceID(p.desc.KeyspaceId); {
	case ks < base.KeyspaceDefault || !desc.CanSplit(p.desc):
		return refused(fmt.Errorf("%s has no transactions over several ranges", ks))
	case !covers(p.desc, c.Start, c.End):
		return refused(p.movedError())
	case c.Mode == kvpb.PrepareMode_PREPARE_MODE_CEILING_ONLY:
		return cmdResult{response: &kvpb.TxnPrepareResponse{Ceiling: p.addCeiling(c, cmd)}}, nil
	case desc.IsFrozen(p.desc), p.checkBulkDeleteLimit() != nil, c.Detach != nil && p.bulk.DeletingLease(c.Detach.Id):
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	case p.intents.Find(c.Id) != nil: // the ranges of two parts have merged
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	}
	claim, err := eval.NewClaim(c, cmd.NowMicros)
	if err != nil {
		return cmdResult{}, err
	}
	switch blocker, mayWait := claim.Blocker(p.intents); {
	case blocker == nil:
		return p.storeIntent(claim, cmd, proposedHere)
	case mayWait:
		return refused(&Locked{Range: p.id, By: blocker.Prepare.Id, Claim: claim})
	}
	return cmdResult{response: &kvpb.TxnPrepareResponse{Busy: true}}, nil
}

// intentOf returns the intent for the part of a transaction that starts at key, or nil. After a merge, the range may
// have the intent of another part.
func (p *pass) intentOf(id *kvpb.TxnID, key []byte) *kvpb.TxnIntent {
	if in := p.intents.Find(id); in != nil && bytes.Equal(in.Prepare.Start, key) {
		return in
	}
	return nil
}

// addCeiling gives a ceiling to an intent that has only locks. It returns 0 if the intent was aborted.
func (p *pass) addCeiling(c *kvpb.TxnPrepare, cmd *kvpb.Command) int64 {
	in := p.intentOf(c.Id, c.Start)
	if in.GetCeiling() == eval.NoCeiling {
		env := p.env(cmd, false /* wantResponse */)
		p.intents, in = p.intents.WithCeiling(in, env.NextCeiling(c))
	}
	return in.GetCeiling()
}

func (p *pass) storeIntent(claim *eval.Claim, cmd *kvpb.Command, proposedHere bool) (_ cmdResult, err error) {
	c := claim.Intent.Prepare
	var lease *kvpb.LeaseRecord
	if c.Detach != nil {
		var late bool
		if lease, late, err = p.isStaleDetach(c.Detach); err != nil {
			return cmdResult{}, err
		}
		if late {
			c.Detach, lease = nil, nil
		}
	}
	env := p.env(cmd, proposedHere)
	resp, err := p.data.Prepare(&env, claim)
	p.updateFromEnv(&env)
	if resp == nil {
		return cmdResult{}, err
	}
	resp.Lease = lease
	return cmdResult{response: resp}, nil
}

// resolve commits or aborts the intent for the part of transaction c.Id that starts at c.Key.
func (p *pass) resolve(c *kvpb.TxnResolve, cmd *kvpb.Command) (cmdResult, error) {
	// Another range may have the intent or the record.
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.Key) {
		return refused(p.movedError())
	}
	in, resp := p.intentOf(c.Id, c.Key), &kvpb.TxnResolveResponse{}
	if i := p.recordIndex(c.Id); i >= 0 {
		resp.Recorded = p.records.Records[i].Outcome
	}
	result := cmdResult{response: resp}
	switch {
	case in == nil:
	case c.Outcome == nil:
		if resp.Recorded == nil && in.Outcome == nil {
			p.intents, resp.Resolved = p.intents.Without(in), true
		}
	case in.Outcome != nil: // a response would tell the sender that the range has reached the revision
		return refused(p.lockedBy(in))
	default:
		result = p.commit(c, in)
	}
	return result, p.executeCommitted(cmd)
}

// commit gives an intent its outcome. The proposal is answered when the intent is executed.
//
// The commit in the anchor range is always answered at once, because the other ranges must learn the outcome: the
// intents in its way may be waiting for them. If the anchor's part cannot be executed yet, the record lists it among
// the parts to resolve.
func (p *pass) commit(c *kvpb.TxnResolve, in *kvpb.TxnIntent) cmdResult {
	p.intents, in = p.intents.WithCeiling(in, c.Outcome.Revision)
	if len(c.Others) > 0 {
		p.records = newRecords(append(slices.Clip(p.records.GetRecords()), c))
		if !p.mayExecute(in) {
			c.Others = slices.Insert(c.Others, 0, c.Key)
			return cmdResult{response: &kvpb.TxnResolveResponse{Resolved: true, Pending: true}}
		}
	}
	in.Outcome, in.ProposalNode, in.ProposalSeq = c.Outcome, uint64(p.proposal.Node), p.proposal.Seq
	return cmdResult{answeredByIntent: true}
}

// mayExecute reports whether the range knows the outcomes of all other intents that may commit at or below the ceiling
// of in.
func (p *pass) mayExecute(in *kvpb.TxnIntent) bool {
	return !slices.ContainsFunc(p.intents, func(other *kvpb.TxnIntent) bool {
		return other != in && other.Outcome == nil && other.Ceiling <= in.Ceiling
	})
}

// executeCommitted executes as many intents as it may, in the order of their revisions.
func (p *pass) executeCommitted(cmd *kvpb.Command) error {
	for p.intents != nil {
		in := slices.MinFunc(p.intents, func(a, b *kvpb.TxnIntent) int { return cmp.Compare(a.Ceiling, b.Ceiling) })
		if in.Outcome == nil || !p.mayExecute(in) {
			break
		}
		if err := p.execute(in, cmd); err != nil {
			return err
		}
	}
	return nil
}

// execute executes an intent, and answers the proposal that brought its outcome.
func (p *pass) execute(in *kvpb.TxnIntent, cmd *kvpb.Command) error {
	proposedHere := base.NodeID(in.ProposalNode) == p.self
	env := p.env(cmd, proposedHere)
	resp, err := p.data.Commit(&env, in)
	if err != nil {
		return err
	}
	p.updateFromEnv(&env)
	resolved := &kvpb.TxnResolveResponse{Resolved: true}
	outcome := Outcome{ID: raftgroup.ProposalID{Node: p.self, Seq: in.ProposalSeq}, Response: resolved}
	switch {
	case in.Prepare.Detach != nil:
		err = p.markDetached(in.Prepare.Detach.Id)
	case env.ResponseTooLarge: // the commit has taken effect: the error is ambiguous, and only replaces the response
		outcome.Response, outcome.Err = nil, errResponseTooLarge
	default:
		resolved.Responses, err = proto.Marshal(resp)
	}
	if proposedHere {
		p.out.Outcomes = append(p.out.Outcomes, outcome)
	}
	return err
}

// forget deletes the record of a transaction.
func (p *pass) forget(c *kvpb.TxnForget) (cmdResult, error) {
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.Key) {
		return refused(p.movedError())
	}
	if i := p.recordIndex(c.Id); i >= 0 {
		p.records = newRecords(slices.Concat(p.records.Records[:i], p.records.Records[i+1:]))
	}
	return cmdResult{response: &kvpb.TxnForgetResponse{}}, nil
}

// recordIndex returns the position of a transaction's record, or -1.
func (p *pass) recordIndex(id *kvpb.TxnID) int {
	return slices.IndexFunc(p.records.GetRecords(), func(r *kvpb.TxnResolve) bool { return eval.SameTxn(r.Id, id) })
}

// mergeRecords takes over the records of a frozen range.
func (p *pass) mergeRecords(right base.RangeID) error {
	theirs, err := loadMessage[kvpb.TxnRecords](p.batch, keys.RangeTxnRecords(right))
	if theirs != nil {
		p.records = newRecords(slices.Concat(p.records.GetRecords(), theirs.Records))
	}
	return err
}

// recordsIn returns the records whose keys lie in a range.
func recordsIn(d *metapb.RangeDescriptor, all *kvpb.TxnRecords) *kvpb.TxnRecords {
	return newRecords(slices.DeleteFunc(slices.Clone(all.GetRecords()), func(r *kvpb.TxnResolve) bool {
		return !desc.Contains(d, base.KeyspaceID(d.KeyspaceId), r.Key)
	}))
}

// newRecords returns nil for an empty list. Views share the result, so it is never modified.
func newRecords(list []*kvpb.TxnResolve) *kvpb.TxnRecords {
	if len(list) == 0 {
		return nil
	}
	return &kvpb.TxnRecords{Records: list}
}
