package maintenance

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// confirm takes further snapshots while there are problems, and reports those that persist for as long as the index may
// lag. It returns the last snapshot.
func (c *checker) confirm(ctx context.Context, first *snapshot) (*snapshot, error) {
	snap, left := first, c.problems(first)
	for n := 1; n < checkSnapshots && (len(left) > 0 || len(snap.unseen) > 0); n++ {
		c.progress(fmt.Sprintf("rechecking %d differences and %d ranges that did not respond",
			len(left), len(snap.unseen)), n, checkSnapshots)
		select {
		case <-time.After(c.cfg.SnapshotPause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		next, err := c.takeSnapshot(ctx)
		if err != nil {
			return nil, err
		}
		now := map[string]problem{}
		for _, p := range c.problems(next) {
			now[p.key] = p
		}
		still := left[:0]
		for _, p := range left {
			if again, ok := now[p.key]; ok {
				still = append(still, again)
			}
		}
		c.sum.Settled += uint64(len(left) - len(still))
		snap, left = next, still
	}
	slices.SortStableFunc(left, func(a, b problem) int {
		return int(a.finding.Part) - int(b.finding.Part)
	})
	for _, p := range left {
		c.found(p.finding)
	}
	for id, u := range snap.unseen {
		c.unseen(&clusterpb.CheckUnseen{
			Keyspace: snap.name(base.KeyspaceID(u.last.KeyspaceId)),
			RangeId:  uint64(id),
			Reason:   u.err.Error(),
		})
	}
	return snap, nil
}

// checkGenerations reads the index again, and reports ranges whose generation there has decreased since the first
// snapshot.
func (c *checker) checkGenerations(ctx context.Context, first *snapshot) error {
	now := &snapshot{entries: map[base.KeyspaceID][]*metapb.RangeDescriptor{}}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		if err := c.readIndex(ctx, now, index); err != nil {
			return fmt.Errorf("cannot read the range index in %s: %w", index, err)
		}
	}
	for _, s := range first.spaces {
		was := map[uint64]*metapb.RangeDescriptor{}
		for _, e := range first.entries[s.id] {
			was[e.RangeId] = e
		}
		for _, e := range now.entries[s.id] {
			if old, ok := was[e.RangeId]; ok && e.Generation < old.Generation {
				c.found(&clusterpb.CheckFinding{
					Part:     partIndex,
					Keyspace: s.name,
					RangeId:  e.RangeId,
					What:     "the generation in the index has decreased during the check",
					Here:     "before: " + desc.Format(old),
					There:    "now: " + desc.Format(e),
					Next:     nextAhead,
				})
			}
		}
	}
	return nil
}

// name returns the name of a keyspace.
func (snap *snapshot) name(ks base.KeyspaceID) string {
	for _, s := range snap.spaces {
		if s.id == ks {
			return s.name
		}
	}
	return ks.String()
}
