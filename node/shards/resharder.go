package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
)

// resharder runs the splits and merges of the shards that this node leads, for operators and for the resizers.
type resharder struct {
	host     *host
	registry *registry
	ranges   Ranges // see Shards.ReshardWith
	attempts attempts
}

func newResharder(h *host, reg *registry) *resharder {
	return &resharder{
		host:     h,
		registry: reg,
		attempts: attempts{byID: map[uint64]*attempt{}, byRange: map[base.RangeID]*attempt{}},
	}
}

// reshard splits a shard that this node leads, or merges it with a neighbor, which first moves to the shard's nodes. It
// returns when the change is committed or cancelled. The error wraps reshard.ErrNoKey if the storage proposes no key.
func (rs *resharder) reshard(ctx context.Context, r reshard.Request) error {
	var home *localCopy
	for _, d := range r.Sources {
		c := rs.registry.servingCopy(d)
		if c != nil && (home == nil || c.latestStatus().Bytes > home.latestStatus().Bytes) {
			home = c
		}
	}
	a, err := rs.newAttempt(store.RandomID(), home, r)
	if err == nil {
		err = rs.attempts.add(a)
	}
	if err != nil {
		return fmt.Errorf("cannot %s: %w", r, err)
	}
	rs.runAttempt(ctx, a)
	return a.err
}

// isResharding reports whether this node is splitting or merging the shard of a range.
func (rs *resharder) isResharding(id base.RangeID) bool { return rs.attempts.ofRange(id).isRunning() }

func (rs *resharder) startAttempt(
	ctx context.Context, req *nodepb.StartReshardRequest, r reshard.Request, home *metapb.RangeDescriptor,
) (*attempt, error) {
	a, err := rs.newAttempt(req.Id, rs.registry.servingCopy(home), r)
	if err != nil {
		if c := rs.registry.find(base.RangeID(home.RangeId)); c != nil && uint32(c.shard) > desc.ShardNumber(home) {
			err = errors.New("another split or merge came first")
		}
		return nil, err
	}
	a.dryRun = req.DryRun
	switch err := rs.attempts.add(a); {
	case err != nil:
		return nil, err
	case a.dryRun:
		a.status.State = reshard.Planned
		close(a.planned)
		return a, a.plan(ctx)
	case !rs.host.spawn(func() { rs.runAttempt(rs.host.ctx, a) }):
		return nil, errNodeStopping
	}
	return a, nil
}

func (rs *resharder) newAttempt(id uint64, home *localCopy, r reshard.Request) (*attempt, error) {
	var right *servingRight
	if home != nil {
		right = home.serving.Load()
	}
	if right == nil {
		return nil, errLeaderChanged
	}
	r.Sources = slices.Clone(r.Sources)
	return &attempt{
		host:     rs.host,
		registry: rs.registry,
		ranges:   rs.ranges,
		id:       id,
		home:     home,
		epoch:    right.epoch,
		request:  r,
		planned:  make(chan struct{}),
		ended:    make(chan struct{}),
		status: &clusterpb.Reshard{
			Id:                id,
			Group:             home.groupName,
			KeyspaceId:        r.Sources[0].KeyspaceId,
			Shard:             uint32(home.shard),
			NodeId:            uint64(rs.host.node),
			Epoch:             right.epoch,
			Cut:               r.Cut(),
			State:             reshard.Running,
			StartedUnixMicros: time.Now().UnixMicro(),
		},
	}, nil
}

// runAttempt takes an attempt to its end, and reports the result.
func (rs *resharder) runAttempt(ctx context.Context, a *attempt) {
	defer close(a.ended)
	err := a.plan(ctx)
	if err == nil {
		close(a.planned)
		err = a.carryOut(ctx)
	}
	if err != nil {
		a.err = fmt.Errorf("cannot %s: %w", a.request, err)
	}
	event := &clusterpb.Event{Epoch: a.epoch}
	parts := a.snapshot().Cut.From
	switch {
	case errors.Is(err, errOutcomeUnknown), a.request.Automatic && errors.Is(err, reshard.ErrNoKey):
		rs.attempts.remove(a)
		return
	case err != nil:
		a.update(func(st *clusterpb.Reshard) { st.State, st.Waiting, st.Refusal = reshard.Cancelled, "", err.Error() })
		event.Kind, event.Message = clusterpb.Kind_KIND_REFUSED, a.err.Error()
	default:
		a.update(func(st *clusterpb.Reshard) { st.State, st.Waiting = reshard.Committed, "" })
		event.Kind, event.Message = clusterpb.Kind_KIND_SHARD_SPLIT, reshard.Describe(a.request.Sources[0], a.cut)
		parts = append(parts, a.cut.To...)
		if a.request.IsMerge() {
			event.Kind = clusterpb.Kind_KIND_SHARD_MERGED
		}
	}
	for _, p := range parts {
		if p.Id != uint32(a.home.shard) {
			event.RelatedShards = append(event.RelatedShards, p.Id)
		}
	}
	rs.host.recordEvent(a.home.shardName, event)
	time.AfterFunc(attemptTTL, func() { rs.attempts.remove(a) })
}
