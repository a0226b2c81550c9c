package route

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// CheckSeveral returns an error if the request spans more than one range: the range contains the request's first key,
// by which it was found, and rejected the request, so it lacks another key. CheckSeveral returns nil if there may be
// another reason. A node without a replica rejects every key, and a range that has changed since the descriptor asked
// may have lacked the first key then. The response may also list outdated or newer descriptors of other ranges; they do
// not count.
func CheckSeveral(
	moved *base.RangeMoved, asked *metapb.RangeDescriptor, ks base.KeyspaceID, key []byte,
) *base.SeveralRanges {
	if moved.Absent {
		return nil
	}
	var own *metapb.RangeDescriptor
	for _, d := range moved.Descriptors {
		if base.RangeID(d.RangeId) == moved.Range && d.Generation > own.GetGeneration() {
			own = d
		}
	}
	if own == nil || own.Generation > asked.GetGeneration() || !desc.Contains(own, ks, key) {
		return nil
	}
	return &base.SeveralRanges{Descriptors: []*metapb.RangeDescriptor{own}}
}
