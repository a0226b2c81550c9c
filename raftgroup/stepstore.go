package raftgroup

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// stepStore reads the LogStore for a Loop. Its first error ends the step: the method fail panics, and Loop.Step
// recovers and returns the error. The error cannot be returned through Raft, which would panic, or send a snapshot
// instead of the missing entries.
type stepStore struct {
	store LogStore
	err   error // the first error
}

func (s *stepStore) load(id base.RangeID) StoredReplica {
	ld, err := s.store.Load(id)
	s.check(err, id, "load replica")
	return ld
}

func (s *stepStore) descriptor(id base.RangeID) *metapb.RangeDescriptor {
	d, err := s.store.Descriptor(id)
	s.check(err, id, "load range descriptor")
	return d
}

func (s *stepStore) entries(id base.RangeID, lo, hi, maxBytes uint64, terms Terms) []*raftpb.Entry {
	entries, err := s.store.Entries(id, lo, hi, maxBytes, terms)
	s.check(err, id, "read raft log")
	assert.Debug(len(entries) > 0 && entries[0].GetIndex() == lo && uint64(len(entries)) <= hi-lo,
		"the store returns other entries than the requested ones")
	assert.Debug(entries[0].GetTerm() == terms.At(lo), "the store returns an entry that was overwritten")
	return entries
}

func (s *stepStore) term(id base.RangeID, index uint64) uint64 {
	term, err := s.store.Term(id, index)
	s.check(err, id, "read raft log")
	return term
}

func (s *stepStore) check(err error, id base.RangeID, operation string) {
	if err != nil {
		s.fail(fmt.Errorf("%s: %s: %w", id, operation, err))
	}
}

// fail ends the step with an error.
func (s *stepStore) fail(err error) {
	s.err = err
	panic(err)
}

// recoverFailure, when deferred, recovers the panic of fail and stores the error in *err. Other panics continue.
func (s *stepStore) recoverFailure(err *error) {
	if s.err != nil {
		_ = recover()
		*err = s.err
	}
}
