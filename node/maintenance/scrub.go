package maintenance

import (
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// Scrubber compares this node's replicas with those of other nodes in the background, as Check does on request
// (docs/design/storage.md). Each node compares all of its replicas, so a change of leader neither delays nor repeats a
// comparison.
type Scrubber struct {
	node        base.NodeID
	store       *store.Store
	cluster     CheckCluster
	divergences *Divergences
	log         *slog.Logger

	compared atomic.Uint64
	cancel   context.CancelFunc // nil before start
	wg       sync.WaitGroup
}

// scrubbed describes the last comparison in which a replica agreed with the others.
type scrubbed struct {
	at       base.Instant
	revision base.Revision
}

// Compared returns the number of comparisons that have reached all replicas of a range, and have confirmed this node's.
func (s *Scrubber) Compared() uint64 { return s.compared.Load() }

func (s *Scrubber) start() {
	ctx, cancel := context.WithCancel(context.Background())
	s.cancel = cancel
	s.wg.Go(func() {
		last := map[base.RangeID]scrubbed{}
		for pause := scrubDelay; sleep(ctx, pause); pause = scrubInterval {
			s.compareDue(ctx, last)
		}
	})
	s.wg.Go(func() {
		for sleep(ctx, recheckInterval) {
			s.recheck(ctx)
		}
	})
}

func (s *Scrubber) stop() {
	if s.cancel != nil {
		s.cancel()
	}
	s.wg.Wait()
}

// compareDue compares the replicas that are unconfirmed, have changed since their last comparison, or have had none
// for long. The order is random, so that a node that restarts often does not always compare the same ones.
func (s *Scrubber) compareDue(ctx context.Context, last map[base.RangeID]scrubbed) {
	maps.DeleteFunc(last, func(id base.RangeID, _ scrubbed) bool { return !s.store.Has(id) })
	ids := s.store.Ranges()
	for _, i := range rand.Perm(len(ids)) {
		id := ids[i]
		now := scrubbed{s.store.Now(), s.store.Revision(id)}
		then, ok := last[id]
		if ok && then.revision == now.revision && now.at.Sub(then.at) < scrubIdleInterval && !s.store.Unconfirmed(id) {
			continue
		}
		v := s.store.View(id)
		if v == nil || len(v.Descriptor.Replicas) < 2 {
			continue
		}
		if base.KeyspaceID(v.Descriptor.KeyspaceId).Managed() { // the range of a shard has no keys
			last[id] = now
			continue
		}
		if s.agrees(ctx, v.Descriptor) {
			last[id] = now
		}
		if !sleep(ctx, scrubPause) {
			return
		}
	}
}

// recheck removes each finding whose keys have left this node, or agree with the other replicas again.
func (s *Scrubber) recheck(ctx context.Context) {
	for _, found := range s.divergences.all() {
		ranges := s.store.Quarantine().Overlapping(found.Range)
		if slices.ContainsFunc(ranges, func(d *metapb.RangeDescriptor) bool { return !s.agrees(ctx, d) }) {
			continue
		}
		if !slices.EqualFunc(ranges, s.store.Quarantine().Overlapping(found.Range), desc.Equal) {
			continue // a split may have taken the difference out of the comparison
		}
		if err := s.divergences.remove(found); err != nil {
			s.log.Error("cannot store that a replica no longer differs", "error", err)
		}
	}
}

// agrees compares the replicas of a range, and reports whether that has confirmed the local one. The comparison sends
// its findings to the nodes that they concern.
func (s *Scrubber) agrees(ctx context.Context, d *metapb.RangeDescriptor) bool {
	discard := func(*clusterpb.CheckResponse) error { return nil }
	c := newChecker(CheckConfig{Cluster: s.cluster, PagePause: scrubPagePause}, discard)
	confirmation := s.store.BeginConfirmation(d)
	agreeing := c.compare(ctx, base.KeyspaceID(d.KeyspaceId).String(), d)
	if !slices.Contains(agreeing, s.node) {
		return false
	}
	if confirmation != nil && len(agreeing) == len(d.Replicas) {
		if err := confirmation.Commit(); err != nil {
			s.log.Error("cannot store that a replica agrees with all others", "error", err)
		}
	}
	s.compared.Add(1)
	return true
}
