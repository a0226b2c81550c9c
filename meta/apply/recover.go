package apply

import (
	"bytes"
	"errors"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// The functions in this file change a range that has permanently lost its quorum. They bypass the Raft log, so other
// replicas could never apply these changes. That is safe because the range has no other replicas afterwards. b is an
// indexed batch over the store.

// discardedRangeID is the temporary id of the part that Shrink splits off and deletes. No range has this id.
const discardedRangeID base.RangeID = 0

// SetDescriptor replaces the descriptor of a range, and changes none of its keys.
func SetDescriptor(b engine.Batch, next *metapb.RangeDescriptor) error {
	r, err := Load(b, base.RangeID(next.RangeId))
	if err != nil {
		return err
	}
	before := *r
	r.desc = next
	return r.writeChanged(b, &before)
}

// SetEnd is SetDescriptor for a change of only the end.
func SetEnd(b engine.Batch, id base.RangeID, end []byte) error {
	d, err := LoadDescriptor(b, id)
	if err != nil {
		return err
	}
	d.End = end
	return SetDescriptor(b, d)
}

// Shrink makes a range end at end, and deletes the keys from there on, and their lease state. It does nothing if the
// range ends there already. Call SettleIntents first.
func Shrink(b engine.Batch, id base.RangeID, end []byte) error {
	d, err := LoadDescriptor(b, id)
	if err != nil || bytes.Equal(d.End, end) {
		return err
	}
	rest := desc.Clone(d)
	rest.RangeId, rest.Start = uint64(discardedRangeID), end
	if err := SplitOff(b, id, rest); err != nil {
		return err
	}
	for _, s := range Spans(rest) {
		if err := b.DeleteRange(s.Start, s.End); err != nil {
			return err
		}
	}
	return nil
}

// SplitOff gives the last keys of a range to the new range right, which must have the same end. As in a split, the
// caller writes the Raft state of the new range. Call SettleIntents first.
func SplitOff(b engine.Batch, id base.RangeID, right *metapb.RangeDescriptor) error {
	r, err := Load(b, id)
	if err != nil {
		return err
	}
	assert.That(r.intents == nil && bytes.Equal(r.desc.End, right.End), "%s cannot give up its last keys", id)
	before := *r
	if err := r.finishBulkDeletes(b); err != nil {
		return err
	}
	p := pass{Replica: r, batch: b, data: eval.NewApplier(b), out: &Result{}}
	left := desc.Clone(r.desc)
	left.End = right.Start
	return errors.Join(p.divide(left, right), p.data.Close(), r.writeChanged(b, &before))
}

// finishBulkDeletes writes all missing tombstones, because the span of a bulk deletion cannot be divided.
func (r *Replica) finishBulkDeletes(b engine.Batch) (err error) {
	p := pass{Replica: r, batch: b, data: eval.NewApplier(b), out: &Result{}}
	for err == nil && p.bulk != nil {
		cmd := ContinueDelete(p.bulk, uint64(DeleteBytes))
		_, err = p.continueDelete(cmd, cmd.GetContinueDelete())
	}
	return errors.Join(err, p.data.Close())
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
