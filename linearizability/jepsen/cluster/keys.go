package cluster

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	mvcc "go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// ProbeKey sorts before every stage's prefix and is never written.
const ProbeKey = "probe"

// Snapshot contains the keys below a prefix at one revision, each with a hash of its value and metadata.
type Snapshot struct {
	Revision int64
	Keys     map[string]uint64
	Leased   []string // keys with a lease
}

// IsReadOnly reports whether a request is read-only.
func IsReadOnly(req proto.Message) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return true
	case *pb.TxnRequest:
		return allReadOnly(r.Success) && allReadOnly(r.Failure)
	case *clusterpb.ListNodesRequest, *clusterpb.ListRangesRequest, *historypb.AskRequest:
		return true
	case *historypb.WatchRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		return true
	}
	return false
}

func allReadOnly(ops []*pb.RequestOp) bool {
	for _, op := range ops {
		switch r := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
		case *pb.RequestOp_RequestTxn:
			if !IsReadOnly(r.RequestTxn) {
				return false
			}
		default:
			return false
		}
	}
	return true
}

// Fingerprint returns a hash of a key's value and metadata.
func Fingerprint(kv *mvcc.KeyValue) uint64 {
	var b []byte
	for _, n := range []int64{kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease} {
		b = binary.BigEndian.AppendUint64(b, uint64(n))
	}
	return xxhash.Sum64(append(b, kv.Value...))
}

// PrefixEnd returns the end of the span of keys with a prefix, which must not end with 0xff.
func PrefixEnd(prefix string) []byte {
	end := []byte(prefix)
	end[len(end)-1]++
	return end
}

// FirstKey returns a key of a request; "" if it has none.
func FirstKey(req proto.Message) string {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return string(r.Key)
	case *pb.PutRequest:
		return string(r.Key)
	case *pb.DeleteRangeRequest:
		return string(r.Key)
	case *historypb.WatchRequest:
		return string(r.Key)
	case *pb.TxnRequest:
		if len(r.Compare) > 0 {
			return string(r.Compare[0].Key)
		}
		for _, op := range slices.Concat(r.Success, r.Failure) {
			var key string
			switch x := op.Request.(type) {
			case *pb.RequestOp_RequestRange:
				key = FirstKey(x.RequestRange)
			case *pb.RequestOp_RequestPut:
				key = FirstKey(x.RequestPut)
			case *pb.RequestOp_RequestDeleteRange:
				key = FirstKey(x.RequestDeleteRange)
			case *pb.RequestOp_RequestTxn:
				key = FirstKey(x.RequestTxn)
			}
			if key != "" {
				return key
			}
		}
	}
	return ""
}
