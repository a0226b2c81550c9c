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

// Reshard splits a shard that this node leads, or merges it with a neighbor, which first moves to the shard's nodes. It
// returns when the change is committed or cancelled. The error wraps reshard.ErrNoKey if the storage proposes no key.
func (s *Shards) Reshard(ctx context.Context, r reshard.Request) error {
	var home *localCopy
	for _, d := range r.Sources {
		if c := s.servingCopy(d); c != nil && (home == nil || s.Bytes(c.id) > s.Bytes(home.id)) {
			home = c
		}
	}
	a, err := s.newAttempt(store.RandomID(), home, r)
	if err == nil {
		err = s.attempts.add(a)
	}
	if err != nil {
		return fmt.Errorf("cannot %s: %w", r, err)
	}
	s.runAttempt(ctx, a)
	return a.err
}

// Resharding reports whether this node is splitting or merging the shard of a range.
func (s *Shards) Resharding(id base.RangeID) bool { return s.attempts.ofRange(id).isRunning() }

func (s *Shards) startAttempt(
	ctx context.Context, req *nodepb.StartReshardRequest, r reshard.Request, home *metapb.RangeDescriptor,
) (*attempt, error) {
	a, err := s.newAttempt(req.Id, s.servingCopy(home), r)
	if err != nil {
		if c := s.findCopy(base.RangeID(home.RangeId)); c != nil && uint32(c.shard) > desc.ShardNumber(home) {
			err = errors.New("another split or merge came first")
		}
		return nil, err
	}
	a.dryRun = req.DryRun
	switch err := s.attempts.add(a); {
	case err != nil:
		return nil, err
	case a.dryRun:
		a.status.State = reshard.Planned
		close(a.planned)
		return a, s.plan(ctx, a)
	case !s.spawn(func() { s.runAttempt(s.ctx, a) }):
		return nil, errNodeStopping
	}
	return a, nil
}

func (s *Shards) newAttempt(id uint64, home *localCopy, r reshard.Request) (*attempt, error) {
	var right *servingRight
	if home != nil {
		right = home.serving.Load()
	}
	if right == nil {
		return nil, errLeaderChanged
	}
	r.Sources = slices.Clone(r.Sources)
	return &attempt{
		id:      id,
		home:    home,
		epoch:   right.epoch,
		request: r,
		planned: make(chan struct{}),
		ended:   make(chan struct{}),
		status: &clusterpb.Reshard{
			Id:                id,
			Group:             home.groupName,
			KeyspaceId:        r.Sources[0].KeyspaceId,
			Shard:             uint32(home.shard),
			NodeId:            uint64(s.cfg.Node),
			Epoch:             right.epoch,
			Cut:               r.Cut(),
			State:             reshard.Running,
			StartedUnixMicros: time.Now().UnixMicro(),
		},
	}, nil
}

// runAttempt takes an attempt to its end, and reports the result.
func (s *Shards) runAttempt(ctx context.Context, a *attempt) {
	defer close(a.ended)
	err := s.plan(ctx, a)
	if err == nil {
		close(a.planned)
		err = s.carryOut(ctx, a)
	}
	if err != nil {
		a.err = fmt.Errorf("cannot %s: %w", a.request, err)
	}
	event := &clusterpb.Event{Epoch: a.epoch}
	parts := a.snapshot().Cut.From
	switch {
	case errors.Is(err, errOutcomeUnknown), a.request.Automatic && errors.Is(err, reshard.ErrNoKey):
		s.attempts.remove(a)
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
	s.recordEvent(a.home.shardName, event)
	time.AfterFunc(attemptTTL, func() { s.attempts.remove(a) })
}
