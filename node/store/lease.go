package store

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
)

// Lease is a leader lease, as seen by one read. The read checks it before and after it reads the engine.
type Lease struct {
	store   *Store
	replica *replica
	term    uint64
}

// Lease returns the leader lease of the local replica, or false if it has none. It sends no messages.
func (s *Store) Lease(id base.RangeID) (Lease, bool) {
	r := s.replica(id)
	if r == nil {
		return Lease{}, false
	}
	view := r.lease.Load()
	if view == nil || s.Now() >= view.Until(s.supports) {
		return Lease{}, false
	}
	return Lease{s, r, view.Term}, true
}

// Valid reports whether the lease still holds. If so, everything read since Lease returned was up to date.
func (l Lease) Valid() bool {
	view := l.replica.lease.Load()
	return view != nil && view.Term == l.term && l.store.Now() < view.Until(l.store.supports)
}

// CountRequests adds n requests to the range's load. It is for requests that were served under the lease without a call
// of Store.Read, which counts its own.
func (l Lease) CountRequests(id base.RangeID, n uint64) {
	l.store.loadStats(id, l.replica).requests.Add(n)
}

// Term returns the Raft term of the lease.
func (l Lease) Term() uint64 { return l.term }

// Until returns when the lease expires, unless it is extended; 0 if it has ended.
func (l Lease) Until() base.Instant {
	if view := l.replica.lease.Load(); view != nil && view.Term == l.term {
		return view.Until(l.store.supports)
	}
	return 0
}

// CaughtUp reports whether the local replica has applied all committed entries. Until then, a follower may have shown
// readers a newer state than this replica has.
func (l Lease) CaughtUp() bool {
	v := l.replica.view.Load() // nil: the replica hibernated and lost its lease
	return v != nil && v.AppliedIndex >= l.replica.committed.Load()
}

// ReadLeased evaluates a linearizable read without any messages, on the caller's goroutine. It returns false if this
// node does not hold the leader lease of the range, or has not applied all committed entries; out is then undefined.
func (s *Store) ReadLeased(id base.RangeID, req, out proto.Message, account *memory.Account) (bool, error) {
	lease, ok := s.Lease(id)
	if !ok || !lease.CaughtUp() {
		return false, nil
	}
	err := s.ReadCharged(id, req, out, account)
	if !lease.Valid() {
		return false, nil
	}
	return true, err
}
