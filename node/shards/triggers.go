package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// resizer starts the automatic splits and merges of the shards of one group that this node leads. meta/shards/reshard
// decides when they are due. A node runs one split and one merge of a group at a time, so that a lowered limit does not
// pause all shards at once.
type resizer struct {
	host      *host
	registry  *registry
	resharder *resharder

	mu                 sync.Mutex
	led                map[shard.ID]*ledShard
	splitting, merging bool
	done               map[reshard.TriggerAction]uint64
}

// ledShard is a partitioned shard that this node leads, or has led within resizerMemory. resizer.mu guards it.
type ledShard struct {
	core        reshard.Triggers
	copy        *localCopy
	opened      *metapb.RangeDescriptor // as of the start of the epoch
	openedAt    time.Time
	servedAt    time.Time
	reportedHot bool
}

func newResizer(h *host, reg *registry, rs *resharder) *resizer {
	return &resizer{
		host:      h,
		registry:  reg,
		resharder: rs,
		led:       make(map[shard.ID]*ledShard),
		done:      make(map[reshard.TriggerAction]uint64),
	}
}

// onLeading starts to measure a shard after Lead has returned, unless the epoch is the same as before.
func (z *resizer) onLeading(c *localCopy, d *metapb.RangeDescriptor) {
	if !desc.Partitioned(d) {
		return
	}
	z.mu.Lock()
	defer z.mu.Unlock()
	l := z.led[c.shard]
	if l == nil || l.copy != c {
		l = &ledShard{copy: c}
		if from := d.Shard.Origin.GetFrom(); len(from) == 1 && z.led[shard.ID(from[0].Id)] != nil {
			l.core = z.led[shard.ID(from[0].Id)].core.Successor()
		}
		z.led[c.shard] = l
	} else if l.opened.ShardLeader.GetEpoch() == d.ShardLeader.GetEpoch() {
		return
	}
	l.opened, l.openedAt, l.servedAt = d, time.Now(), time.Now()
	l.core.OnLeading()
	z.host.store.RestartLoad(c.id)
	c.group.monitor.notify(c.shard) // the size of a new shard is unknown, and that of a follower may be old
}

// onTick measures the shards, and starts the most urgent split and merge. It returns the shards that are in use, whose
// status must be read before the next tick.
func (z *resizer) onTick() (active []shard.ID) {
	type candidate struct {
		*ledShard
		action reshard.TriggerAction
	}
	var split, merge candidate
	z.mu.Lock()
	defer z.mu.Unlock()
	for id, l := range z.led {
		p := z.host.policyOf(l.opened)
		if l.copy.serving.Load() == nil {
			if time.Since(l.servedAt) > resizerMemory {
				delete(z.led, id)
			}
			continue
		}
		// Without its policy or its size, a shard could split against the operator's wish, or seem to be empty.
		l.servedAt = time.Now()
		if p == nil || !l.copy.hasStatusSince(l.openedAt) {
			continue
		}
		f := z.facts(l, p)
		action, best := l.core.Observe(f), &split
		if action == reshard.MergeCold {
			best = &merge
		}
		if action != reshard.NoAction && (best.ledShard == nil || l.core.Precedes(action, &best.core, best.action)) {
			*best = candidate{l, action}
		}
		if f.Load > 0 || time.Since(l.openedAt) < time.Duration(sweepTicks)*monitorInterval {
			active = append(active, id)
		}
		z.reportHot(l)
	}
	z.start(split.ledShard, split.action, &z.splitting)
	z.start(merge.ledShard, merge.action, &z.merging)
	return active
}

func (z *resizer) facts(l *ledShard, p *metapb.PlacementPolicy) reshard.TriggerFacts {
	f := reshard.TriggerFacts{Now: z.host.store.Now(), Limits: policy.SplitLimitsOf(p)}
	f.Bytes = z.registry.latestStatus(l.copy.id).Bytes
	f.Load, f.LatestLoad = z.host.store.RecentRates(l.copy.id)
	for _, part := range l.opened.Shard.Origin.GetTo() {
		if other := z.serving(shard.ID(part.Id)); other != nil && other != l {
			f.SiblingLoad, f.HasSibling = z.host.store.Rate(other.copy.id), true
		}
	}
	return f
}

// serving returns a shard that this node leads now, or nil. z.mu is held.
func (z *resizer) serving(id shard.ID) *ledShard {
	if l := z.led[id]; l != nil && l.copy.serving.Load() != nil {
		return l
	}
	return nil
}

func (z *resizer) reportHot(l *ledShard) {
	if l.core.Hot() && !l.reportedHot {
		z.host.recordEvent(l.copy.shardName,
			&clusterpb.Event{Kind: clusterpb.Kind_KIND_HOT_SHARD, Message: l.core.Explain()})
	}
	l.reportedHot = l.core.Hot()
}

// start runs an action in the background, unless another of its kind is running. z.mu is held.
func (z *resizer) start(l *ledShard, a reshard.TriggerAction, running *bool) {
	if l == nil || *running {
		return
	}
	assert.Debug(a != reshard.NoAction && (a == reshard.MergeCold) == (running == &z.merging),
		"a split or merge counts against the limit of the other kind")
	*running = true
	req := reshard.Request{Automatic: true, ByLoad: a == reshard.SplitByLoad, Reason: l.core.Begin(a)}
	attempt := z.split
	if a == reshard.MergeCold {
		attempt = z.merge
	}
	z.host.wg.Go(func() {
		ctx, cancel := context.WithTimeout(z.host.ctx, base.RequestTimeout)
		defer cancel()
		outcome := reshard.TriggerBlocked
		d, err := z.checkReady(ctx, l.copy)
		if err == nil {
			req.Sources = []*metapb.RangeDescriptor{d}
			outcome, err = attempt(ctx, req)
		}
		z.mu.Lock()
		defer z.mu.Unlock()
		assert.Debug(*running, "an automatic split or merge has ended twice")
		*running = false
		l.core.End(z.host.store.Now(), outcome, reasonOf(err))
		if outcome == reshard.TriggerDone {
			z.done[a]++
		}
	})
}

// checkReady returns the descriptor of a shard that this node leads, or the reason why the shard should not split or
// merge now. A voter that lags would miss the cut, and would have to receive all data again.
func (z *resizer) checkReady(ctx context.Context, c *localCopy) (*metapb.RangeDescriptor, error) {
	d := c.descriptor()
	switch {
	case d == nil || z.registry.servingCopy(d) != c:
		return nil, errLeaderChanged
	case z.resharder.isResharding(c.id):
		return nil, errResharding
	}
	if err := desc.CheckReshard(d); err != nil {
		return nil, err
	}
	lagging, err := c.lagging(ctx, d)
	for _, r := range d.Replicas {
		node := base.NodeID(r.NodeId)
		if r.Kind == desc.Copy && node != z.host.node && desc.ModeOf(d) != desc.ModeDataless &&
			(slices.Contains(lagging, base.ReplicaID(r.ReplicaId)) || !z.host.store.SupportedBy(node)) {
			return nil, fmt.Errorf("the copy on %s has not caught up", node)
		}
	}
	return d, err
}

// split splits the source of a request. ctx limits only the checks before the split.
func (z *resizer) split(ctx context.Context, req reshard.Request) (reshard.TriggerResult, error) {
	d := req.Sources[0]
	start, end := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), nil /* key */)
	count := &pb.RangeRequest{Key: start, RangeEnd: end, CountOnly: true}
	all, err := z.host.router.Range(ctx, base.KeyspaceMeta, count)
	if err != nil {
		return reshard.TriggerDeclined, fmt.Errorf("cannot count the shards: %w", err)
	}
	if limit := policy.SplitLimitsOf(z.host.policyOf(d)).MaxShards; all.Count >= int64(limit) {
		return reshard.TriggerDeclined, fmt.Errorf("the group has reached max_shards=%d", limit)
	}
	return reshard.TriggerResultOf(d, z.resharder.reshard(z.host.ctx, req))
}

// merge merges the source of a request with a neighbor that accepts. ctx limits only the offers.
func (z *resizer) merge(ctx context.Context, req reshard.Request) (reshard.TriggerResult, error) {
	d := req.Sources[0]
	if len(d.Start)+len(d.End) == 0 {
		return reshard.TriggerDeclined, errors.New("it is the only shard")
	}
	if right, rightErr := z.offer(ctx, d, true /* fromLeft */); rightErr == nil {
		req.Sources = []*metapb.RangeDescriptor{d, right}
	} else if left, leftErr := z.offer(ctx, d, false /* fromLeft */); leftErr == nil {
		req.Sources = []*metapb.RangeDescriptor{left, d}
	} else {
		return reshard.TriggerDeclined, fmt.Errorf("left neighbor: %s; right neighbor: %s",
			reasonOf(leftErr), reasonOf(rightErr))
	}
	return reshard.TriggerResultOf(d, z.resharder.reshard(z.host.ctx, req))
}

// offer offers a merge to one neighbor of a shard, and returns the neighbor's descriptor if it accepts.
func (z *resizer) offer(
	ctx context.Context, d *metapb.RangeDescriptor, fromLeft bool,
) (*metapb.RangeDescriptor, error) {
	other, err := z.findNeighbor(ctx, d, fromLeft)
	if err != nil {
		return nil, err
	}
	left, right := d, other
	if !fromLeft {
		left, right = other, d
	}
	group := policy.Of(*z.host.policies.Load(), base.KeyspaceID(d.KeyspaceId))
	if err := reshard.CheckBoundary(left, right, group); err != nil {
		return nil, err
	}
	req := &nodepb.OfferMergeRequest{
		Group:    d.Shard.Group,
		Shard:    desc.ShardNumber(other),
		Bytes:    z.registry.latestStatus(base.RangeID(d.RangeId)).Bytes,
		FromLeft: fromLeft,
	}
	var resp *nodepb.OfferMergeResponse
	if node := base.NodeID(other.ShardLeader.GetNodeId()); node == z.host.node {
		resp, err = z.answerOffer(ctx, req)
	} else {
		resp, err = nodepb.NewShardsClient(z.host.router.Conn(node)).OfferMerge(ctx, req)
	}
	return resp.GetDescriptor_(), err
}

// findNeighbor reads the entry before or after a shard from the index, which may be outdated.
func (z *resizer) findNeighbor(
	ctx context.Context, d *metapb.RangeDescriptor, after bool,
) (*metapb.RangeDescriptor, error) {
	ks, boundary := base.KeyspaceID(d.KeyspaceId), d.Start
	entry := &pb.RangeRequest{Key: route.IndexKey(ks, d.Start), Limit: 1, Serializable: true}
	if after {
		boundary = d.End
		entry.Key, entry.RangeEnd = route.IndexSpan(ks, d.End)
	}
	if len(boundary) == 0 {
		return nil, errors.New("there is none")
	}
	resp, err := z.host.router.Range(ctx, base.KeyspaceMeta, entry)
	if err != nil {
		return nil, err
	}
	if len(resp.Kvs) == 0 {
		return nil, errors.New("the index does not list it yet")
	}
	return desc.Decode(resp.Kvs[0].Value)
}

// answerOffer is the neighbor's side of offer.
func (z *resizer) answerOffer(ctx context.Context, req *nodepb.OfferMergeRequest) (*nodepb.OfferMergeResponse, error) {
	var d *metapb.RangeDescriptor
	err := errLeaderChanged
	if c := z.registry.owner(shardName{req.Group, shard.ID(req.Shard)}); c != nil && c.serving.Load() != nil {
		d, err = z.accept(ctx, c, req)
	}
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, reasonOf(err))
	}
	return &nodepb.OfferMergeResponse{Descriptor_: d}, nil
}

func (z *resizer) accept(
	ctx context.Context, c *localCopy, req *nodepb.OfferMergeRequest,
) (*metapb.RangeDescriptor, error) {
	d, err := z.checkReady(ctx, c)
	if err != nil {
		return nil, err
	}
	z.mu.Lock()
	defer z.mu.Unlock()
	l := z.serving(c.shard)
	if l == nil {
		return nil, errLeaderChanged
	}
	return d, l.core.AcceptMerge(req.Bytes, req.FromLeft)
}

// explain returns clusterpb.CopyStatus.Triggers and Hot.
func (z *resizer) explain(id shard.ID) (text string, hot bool) {
	z.mu.Lock()
	defer z.mu.Unlock()
	if l := z.serving(id); l != nil {
		return l.core.Explain(), l.core.Hot()
	}
	return "", false
}

func (z *resizer) summary() reshard.LoadSummary {
	z.mu.Lock()
	defer z.mu.Unlock()
	sum := reshard.LoadSummary{
		SplitsBySize: z.done[reshard.SplitBySize],
		SplitsByLoad: z.done[reshard.SplitByLoad],
		Merges:       z.done[reshard.MergeCold],
	}
	for id := range z.led {
		switch l := z.serving(id); {
		case l == nil:
		case l.core.Hot():
			sum.Hot = append(sum.Hot, uint32(id))
		case l.core.Overdue():
			sum.Overdue++
		}
	}
	slices.Sort(sum.Hot)
	return sum
}
