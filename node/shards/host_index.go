package shards

import (
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file asks the index and other nodes about shards of which this node may have no copy.

// shardAt reads the descriptor of the shard that owns a key, linearizably.
func (h *host) shardAt(ctx context.Context, keyspace uint64, key []byte) (*metapb.RangeDescriptor, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return h.router.Descriptor(ctx, base.KeyspaceID(keyspace), key)
}

// readOutcome returns the state of an attempt according to the ranges.
func (h *host) readOutcome(ctx context.Context, st *clusterpb.Reshard) (*clusterpb.Reshard, error) {
	var current []*metapb.RangeDescriptor
	for _, half := range reshard.Halves(st.Cut) {
		d, err := h.shardAt(ctx, st.KeyspaceId, half.GetStart())
		if err != nil {
			return nil, err
		}
		current = append(current, d)
	}
	state, text, err := reshard.Outcome(st, current)
	if err != nil {
		return nil, err
	}
	st = proto.CloneOf(st)
	st.State, st.Waiting = state, text
	if state == reshard.Cancelled {
		st.Waiting, st.Refusal = "", text
	}
	return st, nil
}

// readIndex adds what the index knows about the span of a claim.
func (h *host) readIndex(ctx context.Context, f *reshard.ClaimFacts) (err error) {
	for key := f.Claim.Start; ; {
		if key, err = h.readIndexPage(ctx, f, key); len(key) == 0 || !desc.EndAfter(f.Claim.End, key) {
			return err
		}
	}
}

// readIndexPage adds the descriptors from a key on, and returns the end of the last one.
func (h *host) readIndexPage(ctx context.Context, f *reshard.ClaimFacts, key []byte) (next []byte, _ error) {
	ctx, cancel := context.WithTimeout(ctx, indexTimeout)
	defer cancel()
	ks := base.KeyspaceID(f.Claim.KeyspaceId)
	start, end := route.IndexSpan(ks, key)
	resp, err := h.router.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: indexPage})
	if err == nil && len(resp.Kvs) == 0 {
		f.GroupDropped, err = sysrecords.KeyspaceDropped(ctx, h.router, ks)
	}
	if err != nil {
		return nil, err
	}
	for _, kv := range resp.Kvs {
		d, err := desc.Decode(kv.Value)
		if err != nil {
			return nil, err
		}
		// Entries beyond the span count too: the result of a merge follows the stale entry of its left source.
		f.Descriptors, next = append(f.Descriptors, d), d.End
	}
	return next, nil
}

// An outdated copy is deleted only after live nodes have confirmed that they hold all its keys. Any whole copy may
// confirm that. A serving leader is not required, because the leader may be waiting for this node.

// findHolders returns reshard.ClaimFacts.Elsewhere for the given shards.
func (h *host) findHolders(ctx context.Context, shards []*metapb.RangeDescriptor) map[uint32]leadership.Position {
	var mu sync.Mutex
	found := map[uint32]leadership.Position{}
	var calls errgroup.Group
	calls.SetLimit(concurrentHolders)
	for _, d := range shards {
		calls.Go(func() error {
			if at := h.askHolders(ctx, d); at != nil {
				mu.Lock()
				defer mu.Unlock()
				found[d.Shard.Id] = leadership.PositionOf(at)
			}
			return nil
		})
	}
	_ = calls.Wait() // no call returns an error
	return found
}

// askHolders returns the position of a whole copy on another node, or nil. It asks the shard's latest leader first.
func (h *host) askHolders(ctx context.Context, d *metapb.RangeDescriptor) *metapb.ShardPosition {
	req := &nodepb.ReadPositionRequest{RangeId: d.RangeId, Shard: d.Shard.Id}
	nodes := desc.NodesOfKind(d, desc.Copy)
	if i := slices.Index(nodes, d.ShardLeader.GetNodeId()); i > 0 {
		nodes[0], nodes[i] = nodes[i], nodes[0]
	}
	for _, node := range nodes {
		if base.NodeID(node) == h.node {
			continue
		}
		call, cancel := context.WithTimeout(ctx, statusTimeout)
		resp, err := nodepb.NewShardsClient(h.router.Conn(base.NodeID(node))).ReadPosition(call, req)
		cancel()
		if err == nil {
			return resp.Position
		}
	}
	return nil
}

// isRestored reports whether the cluster comes from a snapshot. It returns false if `sys` does not answer.
func (h *host) isRestored(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	kv, err := sysrecords.Get(ctx, h.router, sysrecords.RestoredKey())
	return err == nil && kv.ModRevision != 0
}
