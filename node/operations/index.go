package operations

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// eachRange calls f with the stored descriptor of every range until f returns false. It reads the descriptor of root
// from that range, and all others from the range index. The result is not a consistent snapshot: a range that splits or
// merges meanwhile may appear twice, with different bounds.
func (s surveyor) eachRange(ctx context.Context, f func(*metapb.RangeDescriptor) bool) error {
	root, err := s.readRootDescriptor(ctx)
	if err != nil {
		return fmt.Errorf("cannot read the descriptor of root: %w", err)
	}
	if !f(root) {
		return nil
	}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: int64(base.IndexPageSize)}
		for {
			resp, err := s.readIndexPage(ctx, index, req)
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

// readRootDescriptor reads the descriptor of the root range. It has its own timeout, so that an unavailable range
// causes an error that names the range before the caller's deadline expires.
func (s surveyor) readRootDescriptor(ctx context.Context) (*metapb.RangeDescriptor, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	return s.cfg.Cluster.Descriptor(ctx, base.KeyspaceRoot, nil)
}

func (s surveyor) readIndexPage(
	ctx context.Context, index base.KeyspaceID, req *pb.RangeRequest,
) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	return s.cfg.Cluster.Range(ctx, index, req)
}

// findRange finds a range by id, and returns its current descriptor from the range itself; nil if it does not exist.
// If most of the range's nodes are down, the error is a *base.Refused that names them.
func (s surveyor) findRange(ctx context.Context, id base.RangeID) (*metapb.RangeDescriptor, error) {
	indexed, err := s.findIndexed(ctx, id)
	if err != nil || indexed == nil {
		return nil, err
	}
	ks := base.KeyspaceID(indexed.KeyspaceId)
	shortCtx, cancel := context.WithTimeout(ctx, leaderWait)
	defer cancel()
	current, err := s.cfg.Cluster.Descriptor(shortCtx, ks, indexed.Start)
	if err != nil {
		if err := s.checkQuorum(ctx, indexed); err != nil {
			return nil, err
		}
		current, err = s.cfg.Cluster.Descriptor(ctx, ks, indexed.Start)
	}
	if err != nil || current.RangeId != indexed.RangeId { // the range may have been merged since
		return nil, err
	}
	return current, nil
}

// findIndexed returns the descriptor of a range from the index, or nil. It works while the range has no leader.
func (s surveyor) findIndexed(ctx context.Context, id base.RangeID) (found *metapb.RangeDescriptor, err error) {
	if d := s.findShard(ctx, id); d != nil {
		return d, nil
	}
	err = s.eachRange(ctx, func(d *metapb.RangeDescriptor) bool {
		if base.RangeID(d.RangeId) == id {
			found = d
		}
		return found == nil
	})
	return found, err
}

// requireIndexed is like findIndexed, but returns a *base.Refused if the range does not exist.
func (s surveyor) requireIndexed(ctx context.Context, id base.RangeID) (*metapb.RangeDescriptor, error) {
	d, err := s.findIndexed(ctx, id)
	if err == nil && d == nil {
		return nil, noRange(id)
	}
	return d, err
}

// findShard looks up the range of a shard without scanning the index. The ranges of a shard group have consecutive ids,
// so the shard's key follows from id. It returns nil if id is not a shard, if the group is partitioned, and after
// any error.
func (s surveyor) findShard(ctx context.Context, id base.RangeID) *metapb.RangeDescriptor {
	if id < base.FirstFreeID {
		return nil
	}
	records, _ := sysrecords.Keyspaces(ctx, sysrecords.Serializable(s.cfg.Cluster))
	for _, k := range records {
		n := uint64(id) - k.First.GetRangeId()
		if n >= uint64(k.ShardGroup.GetShards()) || desc.PartitionedGroup(k.ShardGroup) {
			continue
		}
		start, end := route.IndexSpan(base.KeyspaceID(k.KeyspaceId), desc.ShardKey(uint32(n)))
		req := &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1, Serializable: true}
		if resp, _ := s.readIndexPage(ctx, base.KeyspaceMeta, req); len(resp.GetKvs()) > 0 {
			if d, err := desc.Decode(resp.Kvs[0].Value); err == nil && base.RangeID(d.RangeId) == id {
				return d
			}
		}
	}
	return nil
}

// checkQuorum returns a *base.Refused if a range cannot elect a leader because too few of its nodes answer.
func (s surveyor) checkQuorum(ctx context.Context, d *metapb.RangeDescriptor) error {
	var nodes []uint64
	for _, r := range d.Replicas {
		nodes = append(nodes, r.NodeId)
	}
	answers := s.leaderships(ctx, nodes, false /* withExamples */)
	silent := slices.DeleteFunc(nodes, func(n uint64) bool { return answers[n].NoAnswer == "" })
	if ctx.Err() != nil || desc.HasQuorum(d, func(n base.NodeID) bool { return !slices.Contains(silent, uint64(n)) }) {
		return ctx.Err()
	}
	return refuse(
		fmt.Sprintf("%s has no leader, and no majority to elect one: no answer from %s",
			base.RangeID(d.RangeId), operation.FormatNodes(silent)),
		"start those nodes; if they are lost, see cairn recover --help")
}

func noRange(id base.RangeID) error {
	return &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  fmt.Sprintf("range %s does not exist", id),
		Instead: "list ranges with cairn range ls",
	}
}

// scanPause returns the time until the next scan of the index.
func scanPause(took time.Duration, ranges uint64) time.Duration {
	return min(took, time.Duration(ranges)*scanTimePerRange) * scanPauseFactor
}
