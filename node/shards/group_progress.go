package shards

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/shard"
)

// withStallTimeout returns the context for a call whose work grows with the data. It ends when no condition of the
// given copies, or of the whole storage, has made progress for limit. g is nil if the node has no storage.
//
// It asks the storage itself, because the node keeps no conditions of a copy that was removed.
func (g *localGroup) withStallTimeout(
	ctx context.Context, limit time.Duration, ids ...shard.ID,
) (context.Context, context.CancelFunc) {
	if g == nil {
		return context.WithTimeout(ctx, limit)
	}
	work := map[shard.ID]*progress{}
	return stall.WithTimeout(ctx, limit, func(ctx context.Context) bool {
		ctx, cancel := context.WithTimeout(ctx, statusTimeout)
		defer cancel()
		advances := isProgressing(g.vitals.decisive())
		all, _ := g.status(ctx, ids...) // a storage that does not answer shows no progress
		for i := range all {
			id, conditions := all[i].ID, decisive(all[i].Conditions)
			if work[id] == nil {
				work[id] = &progress{}
			}
			work[id].mark(conditions, time.Now())
			advances = advances || isProgressing(conditions)
		}
		return advances
	})
}

func isProgressing(conditions []*metapb.Condition) bool {
	return slices.ContainsFunc(conditions, (*metapb.Condition).GetProgressing)
}

func idsOfParts(parts []*metapb.ShardPart) (ids []shard.ID) {
	for _, p := range parts {
		ids = append(ids, shard.ID(p.Id))
	}
	return ids
}
