package multirange

import (
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestLargestLimitReadsKeys: clients use the largest integer for "no limit". Asking for one more key must not overflow.
func TestLargestLimitReadsKeys(t *testing.T) {
	for _, limit := range []int64{math.MaxInt64 - 1, math.MaxInt64} {
		p := parts{req: &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z"), Limit: limit}, key: []byte("a")}
		if part := p.next(); part.CountOnly || part.Limit != math.MaxInt64 {
			t.Errorf("limit %d: got a part with count_only=%t and limit %d, want keys and the largest limit",
				limit, part.CountOnly, part.Limit)
		}
	}
}
