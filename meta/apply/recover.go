package apply

import (
	"bytes"
	"errors"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// discardedRangeID is the temporary id of the part that Recover splits off and deletes. No range has this id.
const discardedRangeID base.RangeID = 0

// Recover replaces the descriptor of a range that has permanently lost its quorum with next, the result of
// desc.Recover. b is an indexed batch over the store. If next ends earlier, Recover deletes the keys after its end and
// their lease state, because another range has newer versions. The caller must then apply the rest of the log, and call
// SettleIntents.
//
// This change bypasses the Raft log, so other replicas could never apply it. That is safe because next lists no other
// replicas.
func Recover(b engine.Batch, next *metapb.RangeDescriptor) error {
	r, err := Load(b, base.RangeID(next.RangeId))
	if err != nil {
		return err
	}
	before := *r
	if !bytes.Equal(next.End, r.desc.End) {
		if err := r.settleIntents(b); err != nil { // later, they could write beyond the new end
			return err
		}
		right := desc.Clone(r.desc)
		right.RangeId, right.Start = uint64(discardedRangeID), next.End
		p := pass{Replica: r, batch: b, data: eval.NewApplier(b), out: &Result{}}
		if err := p.splitLeases(next, right); err != nil {
			return err
		}
		if err := p.data.Close(); err != nil {
			return err
		}
		for _, s := range Spans(right) {
			if err := b.DeleteRange(s.Start, s.End); err != nil {
				return err
			}
		}
	}
	r.desc, r.records = next, recordsIn(next, r.records)
	return r.writeChanged(b, &before)
}

// SettleIntents removes all intents of a recovered range. It executes the intents that the range knows to have
// committed. It discards the others, whose outcomes may be among the lost entries.
func SettleIntents(b engine.Batch, id base.RangeID) error {
	r, err := Load(b, id)
	if err != nil {
		return err
	}
	before := *r
	if err := r.settleIntents(b); err != nil {
		return err
	}
	return r.writeChanged(b, &before)
}

func (r *Replica) settleIntents(b engine.Batch) error {
	p := pass{Replica: r, batch: b, data: eval.NewApplier(b), out: &Result{}}
	for _, in := range r.intents {
		if i := p.recordIndex(in.Prepare.Id); i >= 0 {
			in.Outcome = r.records.Records[i].Outcome // the node is stopped, so no reader shares the intent
		} else if in.Outcome == nil {
			r.intents = r.intents.Without(in)
		}
	}
	return errors.Join(p.executeCommitted(&kvpb.Command{DeleteBytes: uint64(DeleteBytes)}), p.data.Close())
}
