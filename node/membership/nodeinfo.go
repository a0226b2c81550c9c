package membership

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// nodeInfo is what is known of a node, with the rules for merging updates. It is a value: each rule returns a new one.
//
// It has two parts, each with its own order, so updates may arrive in any order:
//
//   - The record in `sys`. The record of a node that has left or was replaced wins. Otherwise the higher generation
//     wins or, between records without a generation, the higher incarnation.
//   - The address, which the node itself announces on connecting and by gossip, even while `sys` is unavailable. The
//     higher incarnation wins. The address changes no other field of the record.
type nodeInfo struct {
	record      *metapb.NodeRecord // nil if unknown
	incarnation base.Incarnation   // 0 if the node has announced no address
	address     string             // announced by that incarnation
}

// newer reports whether a supersedes b.
func newer(a, b *metapb.NodeRecord) bool {
	final := liveness.IsFinal(a.State)
	switch {
	case final != liveness.IsFinal(b.State):
		return final
	case a.Generation != b.Generation:
		return a.Generation > b.Generation
	}
	return a.Incarnation > b.Incarnation
}

// withRecord merges a record of `sys`. If neither record is newer, r wins, because records without a generation could
// otherwise never be updated.
func (k nodeInfo) withRecord(r *metapb.NodeRecord) nodeInfo {
	if k.record == nil || !newer(k.record, r) {
		k.record = r
	}
	return k
}

// withHint merges a record relayed by a node that does not read `sys`. It must be newer to win.
func (k nodeInfo) withHint(r *metapb.NodeRecord) nodeInfo {
	if k.record == nil || newer(r, k.record) {
		k.record = r
	}
	return k
}

// withAddress merges the address that an incarnation of the node has announced. The address never changes within an
// incarnation.
func (k nodeInfo) withAddress(incarnation base.Incarnation, address string) nodeInfo {
	if incarnation > k.incarnation {
		k.incarnation, k.address = incarnation, address
	}
	return k
}

// hasNewAddress reports whether the announced address is at least as new as that in the record.
func (k nodeInfo) hasNewAddress() bool {
	return k.incarnation != 0 && (k.record == nil || uint64(k.incarnation) >= k.record.Incarnation)
}

// merged returns the record with the newest address.
func (k nodeInfo) merged(id base.NodeID) *metapb.NodeRecord {
	if !k.hasNewAddress() {
		return k.record
	}
	r := &metapb.NodeRecord{NodeId: uint64(id)}
	if k.record != nil {
		r = proto.CloneOf(k.record)
	}
	r.Address, r.Incarnation = k.address, uint64(k.incarnation)
	return r
}
