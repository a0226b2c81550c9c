package route

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// CheckSeveral returns an error if a rejection proves that the request spans several ranges. used is the descriptor by
// which the request was routed, and key is the request's first key. If the rejecting range contains that key, it must
// lack another key of the request.
//
// CheckSeveral returns nil if the rejection may have another cause: the node has no replica, or the range is newer than
// used and may have lacked the first key when it rejected the request. Descriptors of other ranges in the response are
// ignored.
func CheckSeveral(
	moved *base.RangeMoved, used *metapb.RangeDescriptor, ks base.KeyspaceID, key []byte,
) *base.SeveralRanges {
	if moved.Absent {
		return nil
	}
	var rejecting *metapb.RangeDescriptor
	for _, d := range moved.Descriptors {
		if base.RangeID(d.RangeId) == moved.Range && d.Generation > rejecting.GetGeneration() {
			rejecting = d
		}
	}
	if rejecting == nil || rejecting.Generation > used.GetGeneration() || !desc.Contains(rejecting, ks, key) {
		return nil
	}
	return &base.SeveralRanges{Descriptors: []*metapb.RangeDescriptor{rejecting}}
}
