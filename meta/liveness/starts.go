package liveness

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
)

// AddStart returns the lineage of a store after a new start with the given id. l is nil for a new store.
func AddStart(l *metapb.Lineage, id uint64) *metapb.Lineage {
	ids, stamps := append(slices.Clone(l.GetIds()), id), append(slices.Clone(l.GetStamps()), 1)
	return &metapb.Lineage{
		Count:  l.GetCount() + 1,
		Ids:    ids[max(0, len(ids)-maxStarts):],
		Stamps: stamps[max(0, len(stamps)-maxStarts):],
	}
}

// IsSameStart reports whether two records describe the same start, whatever their stamps. Either may be nil.
func IsSameStart(a, b *metapb.Start) bool {
	return a.GetCount() == b.GetCount() && a.GetId() == b.GetId() && a.GetDeclaredLost() == b.GetDeclaredLost()
}

// NewestStart returns the newest start of a lineage.
func NewestStart(l *metapb.Lineage) *metapb.Start {
	s := &metapb.Start{Count: l.GetCount()}
	if n := len(l.GetIds()); n > 0 {
		s.Id = l.Ids[n-1]
	}
	return s
}

// RecordedStart returns the latest start according to a node's record, or start 0 if r is nil. If the record lacks that
// start, the result has the incarnation as its count, and no ID.
func RecordedStart(r *metapb.NodeRecord) *metapb.Start {
	if s := r.GetStart(); s != nil && s.Count == r.Incarnation {
		return s
	}
	return &metapb.Start{Count: r.GetIncarnation()}
}

// MissingStart reports that a start of the node, or its later part, happened on another copy of its store.
type MissingStart struct {
	Start *metapb.Start // recorded by another node
	Own   *metapb.Start // latest start of the store
	// LastStamp is set if the store does have the start, but was copied during it. It is the store's last stamp then.
	LastStamp uint64
}

func (e *MissingStart) Error() string {
	if e.Start.DeclaredLost {
		return "the node was declared lost, and ranges were recovered without it"
	}
	if e.LastStamp != 0 {
		return fmt.Sprintf("the store was copied during start %d, at stamp %d, and the node has continued to stamp %d",
			e.Start.Count, e.LastStamp, e.Start.Stamp)
	}
	return fmt.Sprintf("start %d (id %016x) happened on another copy of the store, whose newest start is %d (id %016x)",
		e.Start.Count, e.Start.Id, e.Own.Count, e.Own.Id)
}

// CheckStarts returns *MissingStart if recorded, a start of the node that other nodes have seen, is not in the lineage
// l of its store. A start that cannot be compared, because it has no ID or is older than the whole lineage, is accepted
// if the store has reached its count. If the node was declared lost, CheckStarts always fails.
func CheckStarts(l *metapb.Lineage, recorded *metapb.Start) error {
	if recorded.GetDeclaredLost() {
		return &MissingStart{Start: recorded, Own: NewestStart(l)}
	}
	n, ids := recorded.GetCount(), l.GetIds()
	if n <= l.GetCount() {
		age := l.GetCount() - n
		if recorded.GetId() == 0 || age >= uint64(len(ids)) {
			return nil
		}
		if id := ids[uint64(len(ids))-1-age]; id == 0 || id == recorded.Id {
			return checkStamp(l, recorded)
		}
	}
	return &MissingStart{Start: recorded, Own: NewestStart(l)}
}

// checkStamp returns *MissingStart if a start of the lineage has ended at a lower stamp than another node has seen. The
// latest start has not ended, so its stamp in l means nothing.
func checkStamp(l *metapb.Lineage, recorded *metapb.Start) error {
	age := l.Count - recorded.Count
	if age == 0 || age >= uint64(len(l.Stamps)) {
		return nil
	}
	if last := l.Stamps[uint64(len(l.Stamps))-1-age]; last < recorded.Stamp {
		return &MissingStart{Start: recorded, Own: NewestStart(l), LastStamp: last}
	}
	return nil
}
