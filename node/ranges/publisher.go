package ranges

import (
	"bytes"
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// publisher writes the descriptors of shards to the index in batches, so that a failover of many shards takes few
// writes, and reaches each watcher in few messages. No visit waits for the result. A shard that has just merged
// bypasses the publisher, because the entry of its left source must be deleted afterwards.
type publisher struct {
	index      sysrecords.KV
	hasReplica func(base.RangeID) bool // reports whether this node has a replica
	logger     *slog.Logger
	added      chan struct{} // wakes run; capacity 1
	deferred   chan struct{} // like added, but run waits for closedPublishDelay

	mu      sync.Mutex
	pending map[uint64]*metapb.RangeDescriptor // the newest descriptor of each range, by range ID
}

func newPublisher(index sysrecords.KV, hasReplica func(base.RangeID) bool, logger *slog.Logger) *publisher {
	return &publisher{
		index:      index,
		hasReplica: hasReplica,
		logger:     logger,
		added:      make(chan struct{}, 1),
		deferred:   make(chan struct{}, 1),
		pending:    make(map[uint64]*metapb.RangeDescriptor),
	}
}

// add enqueues descriptors. It does not block.
func (p *publisher) add(ds ...*metapb.RangeDescriptor) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, d := range ds {
		if d.Generation > p.pending[d.RangeId].GetGeneration() {
			p.pending[d.RangeId] = d
		}
	}
	wakeUp := p.deferred
	if slices.ContainsFunc(ds, changesRoute) {
		wakeUp = p.added
	}
	select {
	case wakeUp <- struct{}{}:
	default:
	}
}

// changesRoute reports whether clients may be waiting for a descriptor. One that closes an epoch still names the former
// leader, and writing it at once would compete with the hand-over for the disks. The results of a split or merge are
// closed too, but have new spans.
func changesRoute(d *metapb.RangeDescriptor) bool {
	return !d.ShardLeader.GetClosed() || d.ShardLeader.Position == nil || d.Shard.GetUnsettled()
}

func (p *publisher) run(ctx context.Context) {
	for {
		select {
		case <-p.added:
		case <-p.deferred:
			select {
			case <-p.added:
			case <-time.After(closedPublishDelay):
			case <-ctx.Done():
				return
			}
		case <-ctx.Done():
			return
		}
		select {
		case <-time.After(p.flush(ctx)):
		case <-ctx.Done():
			return
		}
	}
}

// flush publishes all pending descriptors, and returns the pause before the next flush. Descriptors that cannot be
// written stay pending.
func (p *publisher) flush(ctx context.Context) time.Duration {
	p.mu.Lock()
	taken := p.pending
	p.pending = make(map[uint64]*metapb.RangeDescriptor)
	p.mu.Unlock()
	all := slices.SortedFunc(maps.Values(taken), func(a, b *metapb.RangeDescriptor) int {
		return cmp.Or(cmp.Compare(a.KeyspaceId, b.KeyspaceId), bytes.Compare(a.Start, b.Start))
	})
	pause := min(time.Duration(len(all))*publishPause, maxPublishPause)
	for batch := range slices.Chunk(all, publishBatch) {
		// Skip the ranges without a local replica, so that a dropped group does not reappear in the index.
		batch = slices.DeleteFunc(batch, func(d *metapb.RangeDescriptor) bool {
			return !p.hasReplica(base.RangeID(d.RangeId))
		})
		if err := p.write(ctx, batch); err != nil && ctx.Err() == nil {
			p.logger.Info("cannot publish shards to the index; trying again", "shards", len(batch), "error", err)
			p.add(batch...)
			pause = base.ReconcileInterval
		}
	}
	return pause
}

// write sends one request to each index range that the batch touches.
func (p *publisher) write(ctx context.Context, batch []*metapb.RangeDescriptor) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	for len(batch) > 0 {
		resp, err := p.index.Write(ctx, base.KeyspaceMeta, route.DescriptorKey(batch[0]), &kvpb.Command{
			Body: &kvpb.Command_PublishDescriptors{PublishDescriptors: &kvpb.PublishDescriptors{Descriptors: batch}},
		})
		if err != nil {
			return err
		}
		batch = batch[resp.(*kvpb.PublishDescriptorsResponse).Handled:]
	}
	return nil
}
