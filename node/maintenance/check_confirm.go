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

// confirm takes further snapshots while there are problems, and reports the problems that appear in all checkSnapshots
// of them. A problem that disappears was only a lag of the index. It returns the last snapshot.
func (c *checker) confirm(ctx context.Context, first *snapshot) (*snapshot, error) {
	snap, unresolved := first, c.problems(first)
	for n := 1; n < checkSnapshots && (len(unresolved) > 0 || len(snap.unavailable) > 0); n++ {
		c.progress(fmt.Sprintf("rechecking %d differences and %d ranges that did not respond",
			len(unresolved), len(snap.unavailable)), n, checkSnapshots)
		select {
		case <-time.After(c.cfg.SnapshotPause):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		next, err := c.takeSnapshot(ctx)
		if err != nil {
			return nil, err
		}
		current := map[string]problem{}
		for _, p := range c.problems(next) {
			current[p.key] = p
		}
		persisting := unresolved[:0]
		for _, p := range unresolved {
			if again, ok := current[p.key]; ok {
				persisting = append(persisting, again)
			}
		}
		c.summary.Settled += uint64(len(unresolved) - len(persisting))
		snap, unresolved = next, persisting
	}
	slices.SortStableFunc(unresolved, func(a, b problem) int {
		return int(a.finding.Part) - int(b.finding.Part)
	})
	for _, p := range unresolved {
		c.reportFinding(p.finding)
	}
	for id, u := range snap.unavailable {
		c.reportUnchecked(&clusterpb.CheckUnseen{
			Keyspace: snap.name(base.KeyspaceID(u.lastKnown.KeyspaceId)),
			RangeId:  uint64(id),
			Reason:   u.err.Error(),
		})
	}
	return snap, nil
}

// checkGenerations reads the index again, and reports ranges whose generation in the index has decreased since the
// first snapshot.
func (c *checker) checkGenerations(ctx context.Context, first *snapshot) error {
	latest := &snapshot{entries: map[base.KeyspaceID][]*metapb.RangeDescriptor{}}
	for _, index := range []base.KeyspaceID{base.KeyspaceRoot, base.KeyspaceMeta} {
		if err := c.readIndex(ctx, latest, index); err != nil {
			return fmt.Errorf("cannot read the range index in %s: %w", index, err)
		}
	}
	for _, s := range first.keyspaces {
		earlier := map[uint64]*metapb.RangeDescriptor{}
		for _, e := range first.entries[s.id] {
			earlier[e.RangeId] = e
		}
		for _, e := range latest.entries[s.id] {
			if old, ok := earlier[e.RangeId]; ok && e.Generation < old.Generation {
				c.reportFinding(&clusterpb.CheckFinding{
					Part:     partIndex,
					Keyspace: s.name,
					RangeId:  e.RangeId,
					What:     "the generation in the index has decreased during the check",
					Here:     "before: " + desc.Format(old),
					There:    "now: " + desc.Format(e),
					Next:     adviceStaleDescriptor,
				})
			}
		}
	}
	return nil
}

// name returns the name of a keyspace.
func (snap *snapshot) name(ks base.KeyspaceID) string {
	for _, s := range snap.keyspaces {
		if s.id == ks {
			return s.name
		}
	}
	return ks.String()
}
