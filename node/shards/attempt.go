package shards

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// A split or merge runs beside the steps of the leading copy, so that a slow preparation delays no repair and no
// hand-over. Only the stop is a step of the copy (cut.go).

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
	host     *host
	registry *registry
	ranges   Ranges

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

// inspect returns the split or merge of a shard that is running or was cancelled, or nil.
func (all *attempts) inspect(id base.RangeID, source shard.ID) *clusterpb.Reshard {
	st := all.ofRange(id).snapshot()
	isSource := func(p *metapb.ShardPart) bool { return p.Id == uint32(source) }
	if !slices.ContainsFunc(st.GetCut().GetFrom(), isSource) {
		return nil
	}
	return st
}
