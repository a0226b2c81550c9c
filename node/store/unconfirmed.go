package store

import (
	"errors"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
)

// A snapshot copies any damage of its sender. So a replica that comes from a snapshot is unconfirmed until it has
// agreed with all other replicas, and helps to outvote none of them meanwhile (docs/design/storage.md). The mark is
// ingested with the snapshot, follows the keys through splits and merges, and changes only under Store.lifecycleMu.

// Confirmation ends the mark of an unconfirmed replica, unless the replica has changed since the Confirmation began.
type Confirmation struct {
	store   *Store
	desc    *metapb.RangeDescriptor
	replica *replica
}

// Unconfirmed reports whether the local replica of a range is unconfirmed, or its mark cannot be read.
func (s *Store) Unconfirmed(id base.RangeID) bool {
	marked, err := isUnconfirmed(s.eng, id)
	return marked || err != nil
}

// BeginConfirmation returns a Confirmation for the local replica of a range, or nil if it needs none. Call it before
// the replicas are compared.
func (s *Store) BeginConfirmation(d *metapb.RangeDescriptor) *Confirmation {
	id := base.RangeID(d.RangeId)
	r := s.replica(id)
	if r == nil || !s.Unconfirmed(id) {
		return nil
	}
	return &Confirmation{store: s, desc: d, replica: r}
}

// Commit records that all replicas have agreed. It does nothing if the range has got another snapshot or descriptor.
// After a crash, the replica may be unconfirmed again.
func (c *Confirmation) Commit() error {
	s, id := c.store, base.RangeID(c.desc.RangeId)
	s.lifecycleMu.Lock()
	defer s.lifecycleMu.Unlock()
	stored, err := apply.LoadDescriptor(s.eng, id)
	if err != nil || s.replica(id) != c.replica || stored.GetGeneration() != c.desc.Generation {
		return err
	}
	b := s.eng.NewBatch()
	defer b.Close()
	if err := b.Delete(keys.RaftUnconfirmed(id)); err != nil {
		return err
	}
	return b.CommitNoSync()
}

// inheritUnconfirmed marks the replicas that get keys of an unconfirmed replica in a pass. b is the pass's indexed
// batch, and created has the replicas that its splits create here.
func inheritUnconfirmed(b engine.Batch, results []apply.Result, created []*metapb.RangeDescriptor) error {
	for i := range results {
		result := &results[i]
		if len(result.Splits)+len(result.Merges) == 0 {
			continue
		}
		sources, heirs := []base.RangeID{result.Applied.Range}, []base.RangeID{result.Applied.Range}
		for _, right := range result.Merges {
			sources = append(sources, base.RangeID(right.Descriptor_.RangeId))
		}
		for _, right := range result.Splits {
			if slices.Contains(created, right) {
				heirs = append(heirs, base.RangeID(right.RangeId))
			}
		}
		for _, source := range sources {
			if err := copyUnconfirmed(b, source, heirs); err != nil {
				return err
			}
		}
	}
	return nil
}

func copyUnconfirmed(b engine.Batch, from base.RangeID, to []base.RangeID) error {
	if marked, err := isUnconfirmed(b, from); !marked {
		return err
	}
	for _, id := range to {
		if err := b.Set(keys.RaftUnconfirmed(id), nil); err != nil {
			return err
		}
	}
	return nil
}

func isUnconfirmed(r engine.Reader, id base.RangeID) (bool, error) {
	_, err := r.Get(keys.RaftUnconfirmed(id))
	if errors.Is(err, engine.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}
