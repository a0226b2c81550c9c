package apply

import (
	"bytes"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
)

// This file has the commands of transactions over several ranges (RFC 18). meta/txn sends the commands, and kv/eval
// evaluates their keys.

// Locked reports that a command or read had no effect, and must wait until a range has resolved its intent. The store
// waits and retries. If the wait is too long, the store returns the error, which unwraps to a *base.Throttled.
type Locked struct {
	Range base.RangeID
	By    *kvpb.TxnID
	// Queued is the waiting transaction, if the command is a TxnPrepare. Such commands form a queue, because only one
	// of them can store the next intent.
	Queued *kvpb.TxnID
}

func (e *Locked) Error() string { return e.Unwrap().Error() }

func (e *Locked) Unwrap() error {
	return &base.Throttled{
		What: fmt.Sprintf("keys of %s, which a transaction of %s has locked",
			e.Range, base.NodeID(e.By.GetNode())),
		RetryAfter: base.ThrottleRetry,
	}
}

func (p *pass) lockedError() *Locked { return &Locked{Range: p.id, By: p.intent.Prepare.Id} }

// covers reports whether the range contains all of [start, end).
func (p *pass) covers(start, end []byte) bool {
	d := p.desc
	return desc.Contains(d, base.KeyspaceID(d.KeyspaceId), start) && (len(d.End) == 0 || !desc.EndAfter(end, d.End))
}

// prepare stores an intent. If the range cannot do so now, it declines with an empty response. An error would make the
// router retry, while the coordinator must first release its other ranges: a merge or another transaction may be
// waiting for them.
//
// If another transaction holds the range's intent, the new transaction waits (Locked) only in the two cases that cannot
// deadlock:
//
//   - The new transaction locks its ranges in key order.
//   - Both have the same anchor range. The new transaction holds the anchor's intent now, so the other transaction is
//     already decided, and waits for nothing.
//
// Otherwise the response is Busy, and the coordinator starts again in key order.
func (p *pass) prepare(c *kvpb.TxnPrepare, cmd *kvpb.Command, proposedHere bool) (cmdResult, error) {
	ks, holder := base.KeyspaceID(p.desc.KeyspaceId), p.intent.GetPrepare()
	switch {
	case ks < base.KeyspaceDefault || !desc.CanSplit(p.desc):
		return refused(fmt.Errorf("%s has no transactions over several ranges", ks))
	case !p.covers(c.Start, c.End):
		return refused(p.movedError())
	case desc.IsFrozen(p.desc), p.checkBulkDeleteLimit() != nil, c.Detach != nil && p.bulk.DeletingLease(c.Detach.Id):
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	case holder == nil:
		return p.storeIntent(c, cmd, proposedHere)
	case proto.Equal(holder.Id, c.Id): // the ranges of two parts have merged
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	case c.InOrder:
		return refused(&Locked{Range: p.id, By: holder.Id, Queued: c.Id})
	case bytes.Equal(holder.Anchor, c.Anchor):
		// The new transaction has locked their common anchor range, so the holder is already decided.
		return refused(p.lockedError())
	}
	return cmdResult{response: &kvpb.TxnPrepareResponse{Busy: true}}, nil
}

func (p *pass) storeIntent(c *kvpb.TxnPrepare, cmd *kvpb.Command, proposedHere bool) (_ cmdResult, err error) {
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
	resp, err := p.data.Prepare(&env, c)
	if p.updateFromEnv(&env); resp == nil {
		return cmdResult{}, err
	}
	resp.Lease = lease
	return cmdResult{response: resp}, nil
}

// resolve commits or aborts the range's intent, provided that the intent belongs to transaction c.Id, and to the part
// of the transaction that starts at c.Key.
func (p *pass) resolve(c *kvpb.TxnResolve, cmd *kvpb.Command, proposedHere bool) (cmdResult, error) {
	// Another range may have the intent or the record.
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.Key) {
		return refused(p.movedError())
	}
	holder := p.intent.GetPrepare() // after a merge it may be another part of the same transaction
	resp := &kvpb.TxnResolveResponse{
		Resolved: holder != nil && proto.Equal(holder.Id, c.Id) && bytes.Equal(holder.Start, c.Key),
	}
	switch {
	case !resp.Resolved:
		if i := p.recordIndex(c.Id); i >= 0 {
			resp.Recorded = p.records.Records[i].Outcome
		}
	case c.Outcome == nil:
		p.intent = nil
	default:
		var err error
		if resp.Responses, err = p.commit(c, cmd, proposedHere); err == errResponseTooLarge {
			return refused(err) // the commit has taken effect: the error is ambiguous, and only replaces the response
		} else if err != nil {
			return cmdResult{}, err
		}
	}
	return cmdResult{response: resp}, nil
}

func (p *pass) commit(c *kvpb.TxnResolve, cmd *kvpb.Command, proposedHere bool) (responses []byte, err error) {
	detach, env := p.intent.Prepare.Detach, p.env(cmd, proposedHere)
	resp, err := p.data.Commit(&env, c.Outcome)
	if err != nil {
		return nil, err
	}
	p.updateFromEnv(&env)
	if len(c.Others) > 0 {
		p.records = newRecords(append(slices.Clip(p.records.GetRecords()), c))
	}
	if detach != nil {
		return nil, p.markDetached(detach.Id)
	}
	if env.ResponseTooLarge {
		return nil, errResponseTooLarge
	}
	return proto.Marshal(resp)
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
	return slices.IndexFunc(p.records.GetRecords(), func(r *kvpb.TxnResolve) bool { return proto.Equal(r.Id, id) })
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
