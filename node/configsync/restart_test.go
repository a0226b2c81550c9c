package configsync

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// returningLeader is a node that leads a shard again after its first hand-over. It is also its own Process.
type returningLeader struct {
	*node
	began     time.Time
	handOvers atomic.Int32
	restarts  atomic.Int32
}

func (n *returningLeader) HandOverLeaders(context.Context) error {
	n.handOvers.Add(1)
	return nil
}

func (n *returningLeader) CheckStop() error {
	if n.handOvers.Load() < 2 {
		return errors.New("it leads again")
	}
	return nil
}

func (n *returningLeader) Restart(*metapb.RestartTarget) error {
	n.restarts.Add(1)
	return nil
}

func (n *returningLeader) Now() base.Instant                      { return base.Instant(0).Add(time.Since(n.began)) }
func (*returningLeader) CheckRestart(*metapb.RestartTarget) error { return nil }
func (*returningLeader) Binaries() []string                       { return nil }
func (*returningLeader) LastFailure() *metapb.RestartFailure      { return nil }

func TestNodeThatLeadsAgainRepeatsHandOverBeforeRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &returningLeader{node: &node{}, began: time.Now()}
		d := New(Config{
			Incarnation: 1, StoreDir: t.TempDir(), Host: n, Sys: n, Process: n, OnApplied: func() {},
			Logger: slog.New(slog.DiscardHandler),
		})
		d.Start()
		defer d.Stop()
		permit := func() {
			d.OnTargets(&metapb.Targets{Restart: &metapb.RestartTarget{OpId: 1, Incarnation: 1}}, 0)
			synctest.Wait()
		}

		permit()
		if obstacle := d.Report().RestartObstacle; n.restarts.Load() != 0 || obstacle != "it leads again" {
			t.Fatalf("got %d restarts and the obstacle %q, want only the obstacle", n.restarts.Load(), obstacle)
		}
		<-time.After(2 * time.Second)
		permit()
		if n.handOvers.Load() != 2 || n.restarts.Load() != 1 {
			t.Errorf("got %d hand-overs and %d restarts, want 2 and 1", n.handOvers.Load(), n.restarts.Load())
		}
	})
}
