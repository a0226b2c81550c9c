package txn

import (
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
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

func TestRestartAfterCompactionKeepsNoPairs(t *testing.T) {
	req := &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}
	r := &Read{req: req, phase: reading, parts: newParts(req, 5 /* revision */)}
	part := &ReadRequest{Request: &pb.RangeRequest{Key: req.Key, RangeEnd: []byte("m")}}
	r.onPart(part, &ReadResponse{Response: &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{Key: req.Key}}}})
	before := r.KeptBytes()
	r.onPart(part, &ReadResponse{Err: rpctypes.ErrGRPCCompacted})
	if after := r.KeptBytes(); before == 0 || after != 0 {
		t.Errorf("got %d bytes before the compaction and %d after it, want some and none", before, after)
	}
}
