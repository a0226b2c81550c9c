package shards

import (
	"context"
	"time"
)

func (s *Shards) handOver(ctx context.Context, copies func() []*localCopy) {
	for ctx.Err() == nil {
		inProgress := false
		for _, c := range copies() {
			inProgress = s.startHandOver(ctx, c, nil /* filter */) || inProgress
		}
		if !inProgress {
			s.leaveSets(ctx, copies())
			return
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
}
