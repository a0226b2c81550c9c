package shards

import (
	"context"
	"time"

	"github.com/cairndb/cairn/internal/agentwire"
)

// drain prepares copies for the stop of their node or storage. It hands over the shards that they lead, as far as other
// copies can take over, and then takes them out of their in-sync sets. It calls copies again for each round.
// It tries a copy that has refused to take over only once.
func drain(ctx context.Context, copies func() []*localCopy) {
	for began := time.Now(); ctx.Err() == nil; {
		inProgress := false
		for _, c := range copies() {
			inProgress = c.handOver.start(ctx, began, nil /* filter */) || inProgress
		}
		if !inProgress {
			leaveSets(ctx, agentwire.ConvertAll(copies(), func(c *localCopy) *inSyncSet { return &c.inSync }))
			return
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
}
