package operations

import (
	"context"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// size is the space that a replica of a range takes.
type size struct {
	bytes int64
	needs []allocator.Need
}

// sizes asks nodes for the approximate sizes of the ranges that they lead, and returns the sizes in bytes by range ID.
// It covers the ranges that are listed in the given index keyspaces. The ranges of a node that does not answer in time
// are missing.
func (s surveyor) sizes(ctx context.Context, nodes []uint64, indexes ...base.KeyspaceID) map[uint64]size {
	out := make(map[uint64]size)
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(StatusFanout)
	for _, id := range nodes {
		g.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, StatusTimeout)
			defer cancel()
			for _, index := range indexes {
				req := &kvpb.ReportRequest{KeyspaceId: uint64(index)}
				for more := true; more; {
					page, err := s.cfg.Cluster.Report(ctx, base.NodeID(id), req)
					if err != nil {
						return nil
					}
					mu.Lock()
					for _, r := range page.Ranges {
						out[r.GetDescriptor_().GetRangeId()] = size{int64(r.Bytes), scheduler.NeedsOf(r.Needs)}
					}
					mu.Unlock()
					req.After, req.Incarnation, more = page.Version, page.Incarnation, page.More
				}
			}
			return nil
		})
	}
	_ = g.Wait() // the goroutines return no errors
	return out
}
