package txn

import (
	"slices"

	"github.com/cairndb/cairn/internal/kvpb"
)

// prepareWide replaces prepare for more than MaxRanges ranges, which only FixRevision may have. Neither strategy of
// prepare works at that size. Locking the ranges one after the other would block their writers for minutes, and locking
// them all in parallel would nearly always find some range busy.
//
// So prepareWide locks batches of ranges in key order. If a range is busy, the transaction keeps its locks on the
// earlier ranges, releases the later ranges, and queues at the busy range. As in prepare, it waits only while all its
// locks are in earlier ranges, which prevents deadlocks.
func (c *coordinator) prepareWide() (prepared []*kvpb.TxnPrepareResponse, err error) {
	for n := 1; len(prepared) < len(c.parts); { // the anchor range is first, and alone
		batch := c.parts[len(prepared):min(len(prepared)+n, len(c.parts))]
		locked, err := c.prepareBatch(batch)
		if err != nil {
			return nil, err
		}
		prepared, n = append(prepared, locked...), wideBatch
		if len(locked) < len(batch) {
			n = 1
		}
		if err := c.checkCanceled(); err != nil { // the client may have gone
			return nil, err
		}
	}
	return prepared, nil
}

// prepareBatch prepares parts in parallel, and returns the responses of the ranges before the first busy range. It
// releases the locks on the ranges after the busy range.
func (c *coordinator) prepareBatch(batch []*kvpb.TxnPrepare) (locked []*kvpb.TxnPrepareResponse, failure error) {
	var round, releases []Proposal
	for _, p := range batch {
		p.InOrder = len(batch) == 1
		round = append(round, Proposal{p.Start, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: p}}})
	}
	kept := len(c.held)
	for i, r := range c.ProposeAll(round) {
		p := batch[i]
		resp, _ := r.Response.(*kvpb.TxnPrepareResponse)
		if resp.GetCeiling() > 0 || isAmbiguous(r.Err) {
			c.held = append(c.held, p)
		}
		switch {
		case r.Err != nil || resp.Ceiling == 0 && (!resp.Busy || p.InOrder):
			failure = addFailure(failure, r.Err)
		case resp.Ceiling == 0:
		case len(locked) == i:
			locked = append(locked, resp)
		default:
			releases = append(releases, abort(p.Id, p.Start))
		}
	}
	if failure != nil || len(releases) == 0 {
		return locked, failure
	}
	for _, r := range c.ProposeAll(releases) {
		if r.Err != nil { // start over: a delayed release could abort a later intent with the same ID
			return nil, addFailure(nil, r.Err)
		}
	}
	c.held = slices.Delete(c.held, kept+len(locked), len(c.held))
	return locked, nil
}
