package postgres

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
)

func TestStalledDiskEndsOnlyPrimaryWithoutProgress(t *testing.T) {
	for name, tc := range map[string]struct {
		writeTakes            time.Duration
		flushes, paused, ends bool
	}{
		"hung":         {writeTakes: time.Minute, ends: true},
		"slow":         {writeTakes: 29 * time.Second},
		"WAL advances": {writeTakes: time.Minute, flushes: true},
		"paused":       {writeTakes: time.Minute, paused: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			in := &instance{agent: &Agent{}, log: slog.New(slog.DiscardHandler)}
			in.agent.cfg.UnresponsiveAfter = defaultUnresponsiveAfter
			in.state.Store(&state{Paused: tc.paused})
			p := &primary{instance: in}
			p.members.Store(&shard.Copy{FailoverAfter: func() time.Duration { return 5 * time.Second }})
			ended := make(chan error, 1)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() { ended <- p.watchDisk(ctx) }()
			go func() {
				for tc.flushes && wait(ctx, 20*time.Second) == nil {
					in.updateObserved(func(o *observation) { o.Held.Position.Offset++ })
				}
			}()
			for range 3 {
				in.disks.essential.timeWrite(in, "data", func() { _ = wait(ctx, tc.writeTakes) })
			}
			if got := len(ended) > 0; got != tc.ends {
				t.Errorf("%s: got ended=%t, want %t", name, got, tc.ends)
			}
		})
	}
}
