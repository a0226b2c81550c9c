package maintenance

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// The replicas of one store can be read and repaired without a quorum. LocalReader reads them as they are. TakeSurvey
// reports them for a recovery plan (meta/recovery), and ApplyRecovery carries out the steps of a plan in the store of a
// stopped node.

// LocalReader reads the replicas that one store holds, as of one instant. It asks no other node, so its results may be
// outdated.
type LocalReader struct {
	reader   engine.Reader
	replicas map[base.KeyspaceID][]*clusterpb.Replica
}

var _ sysrecords.Reader = (*LocalReader)(nil)

// NewLocalReader reads the states of all replicas. r must be a consistent snapshot of the store. createdMicros is when
// the cluster was created.
func NewLocalReader(r engine.Reader, tails *store.Tails, createdMicros int64) (*LocalReader, error) {
	h := &LocalReader{reader: r, replicas: map[base.KeyspaceID][]*clusterpb.Replica{}}
	err := store.Replicas(r, tails, createdMicros, func(rep *clusterpb.Replica) error {
		ks := base.KeyspaceID(rep.Descriptor_.KeyspaceId)
		h.replicas[ks] = append(h.replicas[ks], rep)
		return nil
	})
	for _, replicas := range h.replicas {
		slices.SortFunc(replicas, func(a, b *clusterpb.Replica) int {
			return cmp.Or(bytes.Compare(a.Descriptor_.Start, b.Descriptor_.Start),
				cmp.Compare(a.Descriptor_.RangeId, b.Descriptor_.RangeId))
		})
	}
	return h, err
}

// Replicas returns the keyspace's replicas in the order of their keys.
func (h *LocalReader) Replicas(ks base.KeyspaceID) []*clusterpb.Replica { return h.replicas[ks] }

// Keyspaces returns the keyspaces of which the store has a replica, in order.
func (h *LocalReader) Keyspaces() []base.KeyspaceID { return slices.Sorted(maps.Keys(h.replicas)) }

// Range reads a key, or the keys from req.Key to before req.RangeEnd. Keys without a replica in the store are missing
// from the answer.
func (h *LocalReader) Range(_ context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	out := &pb.RangeResponse{}
	for _, rep := range h.replicas[ks] {
		d := rep.Descriptor_
		part := &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd}
		if len(req.RangeEnd) == 0 {
			if !desc.Contains(d, ks, req.Key) {
				continue
			}
		} else {
			if bytes.Compare(d.Start, part.Key) > 0 {
				part.Key = d.Start
			}
			if len(d.End) > 0 && desc.EndAfter(toEnd(part.RangeEnd), d.End) {
				part.RangeEnd = d.End
			}
			if !desc.EndAfter(toEnd(part.RangeEnd), part.Key) {
				continue
			}
		}
		view, err := apply.ReadView(h.reader, base.RangeID(d.RangeId))
		if err != nil {
			return nil, err
		}
		resp, err := eval.Range(h.reader, view.Env(), part)
		if err != nil {
			return nil, err
		}
		out.Kvs = append(out.Kvs, resp.Kvs...)
	}
	return out, nil
}

// toEnd converts the end key of a request to that of a descriptor. An open end is a single zero byte in a request, and
// nil in a descriptor.
func toEnd(end []byte) []byte {
	if bytes.Equal(end, []byte{0}) {
		return nil
	}
	return end
}
