package store

import (
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// The functions below read client leases (docs/design/client-leases.md) from the local replica, in its current state.
// The caller must ensure that the replica is up to date, for example with ReadIndex.

// ClientLease returns a lease that is stored in a range, or nil.
func (s *Store) ClientLease(id base.RangeID, lease int64) (*kvpb.LeaseRecord, error) {
	return eval.ReadLease(s.eng, id, lease)
}

// ClientLeases returns a page of the leases that are stored in a range, and the lease ID at which the next page starts.
// Pass 0 as from for the first page. The returned ID is 0 after the last page.
func (s *Store) ClientLeases(id base.RangeID, from int64, limit int) ([]*kvpb.LeaseRecord, int64, error) {
	return eval.ReadLeases(s.eng, id, from, limit)
}

// ClientLeaseAttachments is like ClientLeases, but returns leases that are stored in other ranges and attached to this
// range.
func (s *Store) ClientLeaseAttachments(id base.RangeID, from int64, limit int) ([]*kvpb.LeaseRecord, int64, error) {
	return eval.ReadLeaseAttachments(s.eng, id, from, limit)
}

// ClientLeaseKeys returns a page of the range's keys that are attached to a lease, starting at from. It also returns
// the key at which the next page starts, or nil after the last page.
func (s *Store) ClientLeaseKeys(id base.RangeID, lease int64, from []byte, limit int) ([][]byte, []byte, error) {
	env := &eval.Env{Range: id}
	if v := s.View(id); v != nil {
		env = v.Env()
	}
	return eval.ReadLeaseKeys(s.eng, env, lease, from, limit)
}

// ClientLeaseClock returns the lease clock of a range.
func (s *Store) ClientLeaseClock(id base.RangeID) (*kvpb.LeaseClock, error) {
	return eval.ReadLeaseClock(s.eng, id)
}
