package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
)

// A split or merge runs beside the steps of the leading copy, so that a slow preparation delays no repair and no
// hand-over. Only the stop is a step of the copy (reshard_stop.go).

// Ranges changes the ranges of shards that split or merge. ranges.Controller implements it.
type Ranges interface {
	// CheckPlacement returns the reason why operations or policies forbid a merge, or a split if stay is move.
	CheckPlacement(ctx context.Context, stay, move *metapb.RangeDescriptor) error
	// AllocateShards reserves n consecutive shard IDs in the group of d.
	AllocateShards(ctx context.Context, d *metapb.RangeDescriptor, n int) (first uint32, err error)
	AllocateRange(context.Context) (base.RangeID, error)
	// Gather starts to bring the replicas of move to the nodes of stay, and its leader to this node. The request
	// expires unless it is repeated.
	Gather(ctx context.Context, stay, move *metapb.RangeDescriptor) error
	// MergeShards merges the ranges of two shards that have stopped.
	MergeShards(
		ctx context.Context, left, right *metapb.RangeDescriptor, leftStop, rightStop *kvpb.ShardStop,
	) (*metapb.RangeDescriptor, error)
}

// attempt is a split or merge that this node runs.
type attempt struct {
	id     uint64
	home   *localCopy // the source that this node leads throughout
	epoch  uint64     // of home
	dryRun bool

	// Only the attempt's goroutine uses these fields.
	request    reshard.Request
	cut        *metapb.ShardCut
	rightRange base.RangeID // of a split

	planned chan struct{} // closed when status has the cut
	ended   chan struct{} // closed when err is final
	err     error

	mu     sync.Mutex
	status *clusterpb.Reshard
}

// attempts has the running attempts, and those that have ended within attemptTTL.
type attempts struct {
	mu      sync.Mutex
	byID    map[uint64]*attempt
	byRange map[base.RangeID]*attempt // the latest one of each source
}

var (
	errResharding    = errors.New("another split or merge of the shard is in progress")
	errLeaderChanged = errors.New("the shard's leader is changing")
)

// ReshardWith sets the part that changes ranges. Call it before Start.
func (s *Shards) ReshardWith(r Ranges) { s.ranges = r }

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

// servingCopy returns the local copy of the shard that d describes if that copy leads, and otherwise nil.
func (s *Shards) servingCopy(d *metapb.RangeDescriptor) *localCopy {
	c := s.findCopy(base.RangeID(d.RangeId))
	if c == nil || uint32(c.shard) != desc.ShardNumber(d) || c.serving.Load() == nil {
		return nil
	}
	return c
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

// carryOut takes the steps after the plan.
func (s *Shards) carryOut(ctx context.Context, a *attempt) error {
	if a.request.IsMerge() {
		if err := s.gather(ctx, a); err != nil {
			return err
		}
	}
	prepared, err := s.prepareAll(ctx, a)
	if err != nil {
		return err
	}
	proposed, err := s.stopAndCommit(ctx, a, prepared)
	if proposed && err != nil {
		return s.resolve(ctx, a, err)
	}
	return err
}

// inspectAttempt returns the split or merge of a shard that is running or was cancelled, or nil.
func (s *Shards) inspectAttempt(c *localCopy) *clusterpb.Reshard {
	st := s.attempts.ofRange(c.id).snapshot()
	isCopy := func(p *metapb.ShardPart) bool { return p.Id == uint32(c.shard) }
	if !slices.ContainsFunc(st.GetCut().GetFrom(), isCopy) {
		return nil
	}
	return st
}

func (a *attempt) update(f func(*clusterpb.Reshard)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f(a.status)
}

func (a *attempt) setWaiting(text string) {
	a.update(func(st *clusterpb.Reshard) { st.Waiting = text })
}

// snapshot returns a copy of the status, or nil if a is nil.
func (a *attempt) snapshot() (out *clusterpb.Reshard) {
	if a != nil {
		a.update(func(st *clusterpb.Reshard) { out = proto.CloneOf(st) })
	}
	return out
}

func (a *attempt) isRunning() bool { return a.snapshot().GetState() == reshard.Running }

// add registers an attempt, unless another one is running for one of its sources. A dry run is only checked.
func (all *attempts) add(a *attempt) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, d := range a.request.Sources {
		if all.byRange[base.RangeID(d.RangeId)].isRunning() {
			return errResharding
		}
	}
	if a.dryRun {
		return nil
	}
	all.byID[a.id] = a
	for _, d := range a.request.Sources {
		all.byRange[base.RangeID(d.RangeId)] = a
	}
	return nil
}

func (all *attempts) remove(a *attempt) {
	all.mu.Lock()
	defer all.mu.Unlock()
	delete(all.byID, a.id)
	for _, d := range a.request.Sources {
		if id := base.RangeID(d.RangeId); all.byRange[id] == a {
			delete(all.byRange, id)
		}
	}
}

func (all *attempts) ofRange(id base.RangeID) *attempt {
	all.mu.Lock()
	defer all.mu.Unlock()
	return all.byRange[id]
}

func (all *attempts) withID(id uint64) *attempt {
	all.mu.Lock()
	defer all.mu.Unlock()
	return all.byID[id]
}
