// Package lineage detects copies of a store.
//
// A node counts its starts, but a copy of its store reaches the same count. So every start also draws a random ID,
// which is on disk before the process sends its first message. A store keeps the IDs of its latest starts: its lineage.
// Other nodes record the latest start of the node that they have seen. If that start is missing from the lineage of a
// store, it happened on another copy, and this store lacks votes and writes that the node has made since.
//
// docs/rfc/0007-store-copies.md has the protocol and its limits.
package lineage

import (
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
)

// Extend returns the lineage of a store after another start. count is the store's own count of the starts before it,
// which may include starts of versions without IDs.
func Extend(l *metapb.Lineage, count, id uint64) *metapb.Lineage {
	ids := l.GetIds()
	if missing := count - min(count, l.GetCount()); len(ids) > 0 && missing > 0 {
		ids = append(ids[:len(ids):len(ids)], make([]uint64, min(missing, lineageStarts))...)
	}
	ids = append(ids[:len(ids):len(ids)], id)
	return &metapb.Lineage{Count: count + 1, Ids: ids[max(0, len(ids)-lineageStarts):]}
}

// Newest returns the newest start of a lineage.
func Newest(l *metapb.Lineage) *metapb.Start {
	s := &metapb.Start{Count: l.GetCount()}
	if n := len(l.GetIds()); n > 0 {
		s.Id = l.Ids[n-1]
	}
	return s
}

// Recorded returns the start in a node's record, or start 0 without a record. Versions without IDs update the
// incarnation but not the start, which is then ignored.
func Recorded(r *metapb.NodeRecord) *metapb.Start {
	if s := r.GetStart(); s != nil && s.Count == r.Incarnation {
		return s
	}
	return &metapb.Start{Count: r.GetIncarnation()}
}

// Missing reports that a start of the node happened on another copy of its store.
type Missing struct {
	Start *metapb.Start // recorded by another node
	Own   *metapb.Start // latest start of the store
}

func (e *Missing) Error() string {
	if e.Start.DeclaredLost {
		return "the node was declared lost, and ranges were recovered without it"
	}
	return fmt.Sprintf("start %d (id %016x) happened on another copy of the store, whose newest start is %d (id %016x)",
		e.Start.Count, e.Start.Id, e.Own.Count, e.Own.Id)
}

// Check returns *Missing if recorded, a start of the node that others have seen, is not in the lineage of its store.
// Starts older than the whole lineage pass, and so do starts without an ID whose count the store has reached. If the
// node was declared lost, no store passes.
func Check(l *metapb.Lineage, recorded *metapb.Start) error {
	if recorded.GetDeclaredLost() {
		return &Missing{Start: recorded, Own: Newest(l)}
	}
	n, ids := recorded.GetCount(), l.GetIds()
	if n <= l.GetCount() {
		age := l.GetCount() - n
		if recorded.GetId() == 0 || age >= uint64(len(ids)) {
			return nil
		}
		if id := ids[uint64(len(ids))-1-age]; id == 0 || id == recorded.Id {
			return nil
		}
	}
	return &Missing{Start: recorded, Own: Newest(l)}
}
