package apply

import (
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// split divides the range at a key. The data stays in place. The left descriptor shrinks, and the replicated state of
// the right-hand range is written in the same batch. So for later log entries and readers, each key belongs to exactly
// one of the two.
//
// The right-hand range starts like a bootstrapped one, with the replicas and counters of the left, so that its
// revisions continue those of its keys. The Raft state is left to the store, which adds it to the same batch, because
// that state depends on what the store already knows about its replica (Result.Splits).
func (p *pass) split(c *kvpb.Split) (cmdResult, error) {
	if c.GetExpectedGeneration() != p.desc.Generation {
		return refused(p.staleError())
	}
	if ks := base.KeyspaceID(p.desc.KeyspaceId); !desc.CanSplit(p.desc) && !desc.Partitioned(p.desc) {
		return refused(fmt.Errorf("%s is always a single range and cannot be split", ks))
	}
	if p.bulk != nil {
		return refused(p.bulkDeleteError("range"))
	}
	if p.intents != nil {
		return refused(p.lockedError())
	}
	left, right, err := desc.Split(p.desc, c.GetKey(), base.RangeID(c.GetRightRangeId()))
	if desc.Partitioned(p.desc) {
		left, right, err = desc.SplitShard(p.desc, c.Key, base.RangeID(c.RightRangeId), c.Stop)
	}
	if err != nil {
		return refused(fmt.Errorf("split %s: %w", p.id, err))
	}
	right.Sticky = c.GetSticky()
	if err := p.divide(left, right); err != nil {
		return cmdResult{}, err
	}
	p.resetCaches() // the right-hand range owns some of the cached keys and leases
	p.out.Splits = append(p.out.Splits, right)
	return cmdResult{response: &kvpb.SplitResponse{Left: left, Right: right}}, nil
}

// divide shrinks the range to left, and writes the replicated state of right.
func (p *pass) divide(left, right *metapb.RangeDescriptor) error {
	if err := p.splitLeases(left, right); err != nil {
		return err
	}
	r := Replica{id: base.RangeID(right.RangeId), desc: right, counters: p.counters, lastGrant: p.lastGrant}
	r.applied = position{InitialIndex, InitialTerm}
	p.records, r.records = recordsIn(left, p.records), recordsIn(right, p.records)
	if err := r.writeChanged(p.batch, &Replica{}); err != nil {
		return err
	}
	p.desc = left
	return nil
}

// Split returns the command that splits a range at key. The leader proposes it.
func Split(d *metapb.RangeDescriptor, key []byte, right base.RangeID) (*kvpb.Command, error) {
	if _, _, err := desc.Split(d, key, right); err != nil {
		return nil, err
	}
	return &kvpb.Command{Body: &kvpb.Command_Split{Split: &kvpb.Split{
		ExpectedGeneration: d.Generation, Key: key, RightRangeId: uint64(right),
	}}}, nil
}
