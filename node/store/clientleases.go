package store

import (
	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// The functions below read client leases (RFC 6) from the local replica, in its current state. Callers ensure that it
// is fresh enough.

// ClientLease returns a lease that is stored in a range, or nil.
func (s *Store) ClientLease(id base.RangeID, lease int64) (*kvpb.LeaseRecord, error) {
	return eval.ReadLease(s.eng, id, lease)
}

// ClientLeases returns a page of the leases that are stored in a range, starting at from, and the start of the next
// page. That is 0 after the last page; a from of 0 selects the first.
func (s *Store) ClientLeases(id base.RangeID, from int64, limit int) ([]*kvpb.LeaseRecord, int64, error) {
	return eval.ReadLeases(s.eng, id, from, limit)
}

// ClientLeaseAttachments is like ClientLeases, for the leases of other ranges that are attached to the range.
func (s *Store) ClientLeaseAttachments(id base.RangeID, from int64, limit int) ([]*kvpb.LeaseRecord, int64, error) {
	return eval.ReadLeaseAttachments(s.eng, id, from, limit)
}

// ClientLeaseKeys returns a page of the range's keys attached to a lease, starting at from, and the start of the next
// page, nil after the last.
func (s *Store) ClientLeaseKeys(id base.RangeID, lease int64, from []byte, limit int) ([][]byte, []byte, error) {
	env := &eval.Env{Range: id}
	if v := s.View(id); v != nil {
		env = v.Env()
	}
	return eval.ReadLeaseKeys(s.eng, env, lease, from, limit)
}
