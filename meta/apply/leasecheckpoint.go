package apply

import (
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// This file stores the remaining time of client leases. meta/lessor/checkpoint.go explains the protocol.

var errOldCheckpoint = errors.New("a later lease checkpoint was applied")

// leaseCheckpoint stores a checkpoint. It reports no LeaseChange, because the only lessor that could be interested has
// proposed the checkpoint itself.
func (p *pass) leaseCheckpoint(c *kvpb.LeaseCheckpoint) (cmdResult, error) {
	clock, err := eval.ReadLeaseClock(p.batch, p.id)
	switch {
	case err != nil:
		return cmdResult{}, err
	case c.GetExpectedGeneration() != p.desc.Generation:
		return refused(&base.StaleGeneration{Range: p.id, Current: p.desc})
	case c.GetClock().GetCheckpoint() <= clock.Checkpoint:
		return refused(errOldCheckpoint)
	}
	for _, l := range c.Leases {
		rec, err := eval.ReadLease(p.batch, p.id, l.Id)
		if err != nil {
			return cmdResult{}, err
		}
		if rec == nil || rec.GrantedRevision != l.GrantedRevision {
			continue
		}
		rec.Expiry = nil
		if l.ExpiresAtNanos != 0 {
			rec.Expiry = &kvpb.LeaseExpiry{
				Time:     &kvpb.LeaseExpiry_AtNanos{AtNanos: l.ExpiresAtNanos},
				Recovery: p.desc.Recovery,
			}
		}
		if err := writeLease(p.batch, p.id, rec); err != nil {
			return cmdResult{}, err
		}
	}
	err = setMessage(p.batch, keys.RangeLeaseClock(p.id), c.Clock)
	return cmdResult{response: &kvpb.LeaseCheckpointResponse{}}, err
}

// splitLeaseClock gives the right part of a split the clock to which the expiries of its leases refer.
func (p *pass) splitLeaseClock(right base.RangeID) error {
	clock, err := eval.ReadLeaseClock(p.batch, p.id)
	if err != nil || clock.Checkpoint == 0 {
		return err
	}
	return setMessage(p.batch, keys.RangeLeaseClock(right), clock)
}

// mergeLeaseRecord takes over a lease from a range with the given clock. Its expiry becomes a remaining time. It cannot
// become a time on this range's clock, because the leader has counted further than the stored clock shows.
func (p *pass) mergeLeaseRecord(k, v []byte, clock *kvpb.LeaseClock) error {
	rec := &kvpb.LeaseRecord{}
	if err := proto.Unmarshal(v, rec); err != nil {
		return corruptState(k, err)
	}
	if at := rec.Expiry.GetAtNanos(); at != 0 {
		rec.Expiry.Time = &kvpb.LeaseExpiry_RemainingNanos{RemainingNanos: max(0, at-clock.ElapsedNanos)}
	}
	return writeLease(p.batch, p.id, rec)
}
