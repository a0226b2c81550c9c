package ops

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/systable"
)

// eachRange calls f with the stored descriptor of every range until f returns false: root's from the range itself, all others from the range index. The
// result is not a consistent snapshot: a range that splits or merges meanwhile may appear twice, with different bounds.
func (m *Manager) eachRange(ctx context.Context, f func(*metapb.RangeDescriptor) bool) error {
	root, err := m.root(ctx)
	if err != nil {
		return fmt.Errorf("cannot read the descriptor of root: %w", err)
	}
	if !f(root) {
		return nil
	}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: base.CheckIndexPage}
		for {
			resp, err := m.page(ctx, index, req)
			if err != nil {
				return fmt.Errorf("cannot read the range index in %s: %w", index, err)
			}
			for _, kv := range resp.Kvs {
				d, err := desc.Decode(kv.Value)
				if err != nil {
					return &base.Corruption{Where: fmt.Sprintf("index entry %q", kv.Key), Cause: err}
				}
				if !f(d) {
					return nil
				}
			}
			if !resp.More || len(resp.Kvs) == 0 {
				break
			}
			req.Key = append(resp.Kvs[len(resp.Kvs)-1].Key, 0)
		}
	}
	return nil
}

// root and page limit the wait for an unavailable range to that of a client. The error then names the range.
func (m *Manager) root(ctx context.Context) (*metapb.RangeDescriptor, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	return m.cfg.Cluster.Descriptor(ctx, base.KeyspaceRoot, nil)
}

func (m *Manager) page(ctx context.Context, index base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	return m.cfg.Cluster.Range(ctx, index, req)
}

// FindRange finds a range by id, and returns its current descriptor from the range itself; nil if it does not exist.
func (m *Manager) FindRange(ctx context.Context, id base.RangeID) (*metapb.RangeDescriptor, error) {
	if id >= base.FirstFreeID { // the ranges of a shard group have consecutive ids, which saves a scan of a large index
		records, _ := systable.Keyspaces(ctx, systable.Serializable(m.cfg.Cluster)) // the scan below does not need them
		for _, k := range records {
			if n := uint64(id) - k.First.GetRangeId(); n < uint64(k.ShardGroup.GetShards()) && k.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
				return m.cfg.Cluster.Descriptor(ctx, base.KeyspaceID(k.KeyspaceId), desc.ShardKey(uint32(n)))
			}
		}
	}
	var found *metapb.RangeDescriptor
	err := m.eachRange(ctx, func(d *metapb.RangeDescriptor) bool {
		if base.RangeID(d.RangeId) == id {
			found = d
		}
		return found == nil
	})
	if err != nil || found == nil {
		return nil, err
	}
	now, err := m.cfg.Cluster.Descriptor(ctx, base.KeyspaceID(found.KeyspaceId), found.Start)
	if err != nil {
		return nil, err
	}
	if now.RangeId != found.RangeId { // merged since
		return nil, nil
	}
	return now, nil
}

func noRange(id base.RangeID) error {
	return &base.Refused{For: base.RefusedUnknown, Reason: fmt.Sprintf("range %s does not exist", id), Instead: "list ranges with cairn range ls"}
}
