package stall

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestLimitRunsFromLastProgress(t *testing.T) {
	for _, working := range []time.Duration{0, time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			ctx, stop := WithTimeout(t.Context(), time.Minute, func(ctx context.Context) bool {
				if time.Since(start) > working {
					<-ctx.Done() // a question that hangs must not suspend the limit
				}
				return ctx.Err() == nil
			})
			defer stop()
			<-ctx.Done()
			const reason = "no progress for 1m0s"
			got, err := time.Since(start), Explain(ctx, ctx.Err())
			if got != working+time.Minute || err.Error() != reason {
				t.Errorf("got %q after %s, want %q after %s", err, got, reason, working+time.Minute)
			}
		})
	}
}
