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

// The commands of transactions over several ranges (RFC 18). meta/txn sends them, and kv/eval evaluates the keys. For
// mine, see pass.command.

// Locked reports that a command or read must wait until a range has resolved its intent. It had no effect. The store
// waits, and tries again. It passes the error on only if that takes long, and then it counts as a *base.Throttled.
type Locked struct {
	Range base.RangeID
	By    *kvpb.TxnID
	// set if the command is a TxnPrepare that waits for its turn: only one of these can store the next intent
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

func (p *pass) locked() *Locked { return &Locked{Range: p.id, By: p.intent.Prepare.Id} }

// covers reports whether the range contains all of [start, end).
func (p *pass) covers(start, end []byte) bool {
	d := p.desc
	return desc.Contains(d, base.KeyspaceID(d.KeyspaceId), start) && (len(d.End) == 0 || !desc.EndAfter(end, d.End))
}

// prepare stores an intent. If the range cannot do so now, it declines with a response, not with an error after which
// the router would try again: the coordinator must first release its other ranges, for which a merge or another
// transaction may be waiting.
//
// If another transaction holds the range's intent, this one waits (Locked) only where that cannot deadlock:
//
//   - It locks its ranges in key order.
//   - Both have the same anchor. This one holds the anchor's intent now, so the other is already decided, and waits for
//     nothing.
//
// Otherwise the response is Busy, and the coordinator starts again in key order.
func (p *pass) prepare(c *kvpb.TxnPrepare, cmd *kvpb.Command, mine bool) (cmdResult, error) {
	ks, holder := base.KeyspaceID(p.desc.KeyspaceId), p.intent.GetPrepare()
	switch {
	case ks < base.KeyspaceDefault || !desc.Splits(p.desc):
		return refused(fmt.Errorf("%s has no transactions over several ranges", ks))
	case !p.covers(c.Start, c.End):
		return refused(p.moved())
	case desc.IsFrozen(p.desc), p.bulkBusy() != nil, c.Detach != nil && p.bulk.OfLease(c.Detach.Id):
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	case holder == nil:
		return p.storeIntent(c, cmd, mine)
	case proto.Equal(holder.Id, c.Id): // the ranges of two parts have merged
		return cmdResult{response: &kvpb.TxnPrepareResponse{}}, nil
	case c.InOrder:
		return refused(&Locked{Range: p.id, By: holder.Id, Queued: c.Id})
	case bytes.Equal(holder.Anchor, c.Anchor):
		// The holder has left its anchor range to this transaction, so it is decided and waits for nothing.
		return refused(p.locked())
	}
	return cmdResult{response: &kvpb.TxnPrepareResponse{Busy: true}}, nil
}

func (p *pass) storeIntent(c *kvpb.TxnPrepare, cmd *kvpb.Command, mine bool) (_ cmdResult, err error) {
	var lease *kvpb.LeaseRecord
	if c.Detach != nil {
		var late bool
		if lease, late, err = p.lateDetach(c.Detach); err != nil {
			return cmdResult{}, err
		}
		if late {
			c.Detach, lease = nil, nil
		}
	}
	env := p.env(cmd, mine)
	resp, err := p.data.Prepare(&env, c)
	if p.update(&env); resp == nil {
		return cmdResult{}, err
	}
	resp.Lease = lease
	return cmdResult{response: resp}, nil
}

// resolve commits or aborts the range's intent, if it is that of the transaction's part that starts at the key.
func (p *pass) resolve(c *kvpb.TxnResolve, cmd *kvpb.Command, mine bool) (cmdResult, error) {
	// Another range may have the intent or the record.
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.Key) {
		return refused(p.moved())
	}
	holder := p.intent.GetPrepare() // after a merge it may be another part of the same transaction
	resp := &kvpb.TxnResolveResponse{
		Resolved: holder != nil && proto.Equal(holder.Id, c.Id) && bytes.Equal(holder.Start, c.Key),
	}
	switch {
	case !resp.Resolved:
		if i := p.record(c.Id); i >= 0 {
			resp.Recorded = p.records.Records[i].Outcome
		}
	case c.Outcome == nil:
		p.intent = nil
	default:
		var err error
		if resp.Responses, err = p.commit(c, cmd, mine); err == errResponseTooLarge {
			return refused(err) // the commit has taken effect: the error is ambiguous, and only replaces the response
		} else if err != nil {
			return cmdResult{}, err
		}
	}
	return cmdResult{response: resp}, nil
}

func (p *pass) commit(c *kvpb.TxnResolve, cmd *kvpb.Command, mine bool) (responses []byte, err error) {
	detach, env := p.intent.Prepare.Detach, p.env(cmd, mine)
	resp, err := p.data.Commit(&env, c.Outcome)
	if err != nil {
		return nil, err
	}
	p.update(&env)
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
		return refused(p.moved())
	}
	if i := p.record(c.Id); i >= 0 {
		p.records = newRecords(slices.Concat(p.records.Records[:i], p.records.Records[i+1:]))
	}
	return cmdResult{response: &kvpb.TxnForgetResponse{}}, nil
}

// record returns the position of a transaction's record, or -1.
func (p *pass) record(id *kvpb.TxnID) int {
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
