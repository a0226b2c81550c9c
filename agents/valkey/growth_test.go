package valkey

import (
	"testing"

	"github.com/cairndb/cairn/shard"
)

// The machine has 1000 MiB. So its primaries refuse writes at 800, and its ceiling is 900.
func TestReplicaStopsOnlyIfItWouldFillItsMachine(t *testing.T) {
	type look struct {
		own, primary, others int64 // in MiB
		wantStopped          bool
	}
	for name, c := range map[string]struct {
		isStreaming bool // unless it was stopped
		looks       []look
	}{
		"below the ceiling":   {true, []look{{300, 300, 500, false}, {399, 399, 500, false}}},
		"grows above it":      {true, []look{{410, 410, 500, false}, {420, 420, 500, true}, {420, 420, 500, true}}},
		"only others grow":    {true, []look{{300, 300, 610, false}, {300, 300, 650, false}}},
		"grows slowly":        {true, []look{{410, 410, 500, false}, {411, 411, 500, false}, {412, 412, 500, true}}},
		"room in between":     {true, []look{{410, 410, 500, false}, {500, 500, 300, false}, {510, 510, 400, false}}},
		"copy fits":           {false, []look{{2, 390, 500, false}}},
		"copy does not fit":   {false, []look{{2, 410, 500, true}, {2, 390, 500, true}, {2, 290, 500, false}}},
		"others leave":        {false, []look{{2, 410, 500, true}, {2, 410, 300, false}}},
		"failover while full": {false, []look{{410, 415, 500, false}}},
		"primary shrinks":     {false, []look{{100, 200, 850, true}, {100, 95, 850, true}, {100, 80, 850, false}}},
	} {
		var g growthGuard
		for n, l := range c.looks {
			g = g.next(replicaSizes{
				own:         l.own << 20,
				primary:     l.primary << 20,
				others:      l.others << 20,
				capacity:    1000 << 20,
				isStreaming: c.isStreaming && !g.isStopped,
			})
			if g.isStopped != l.wantStopped || len(g.conditions()) > 0 != l.wantStopped {
				t.Errorf("%s, look %d: got %+v, want stopped %t", name, n, g, l.wantStopped)
			}
		}
	}
}

// After a restart of a machine, all its replicas may ask for their data at once.
func TestReplicaCountsDataThatOthersAreAboutToLoad(t *testing.T) {
	var b memoryBudget
	for id := range shard.ID(3) {
		b.limit(id, 10 /* used */, 0 /* present */, 1000 /* capacity */)
	}
	wantOthers := func(id shard.ID, want, reserved int64) {
		t.Helper()
		b.reserve(id, func(others int64) int64 {
			if others != want {
				t.Errorf("shard %d: got %d bytes for the others, want %d", id, others, want)
			}
			return reserved
		})
	}
	wantOthers(0, 20, 400)
	wantOthers(1, 410, 300)
	wantOthers(0, 310, 0)
	b.forget(1)
	wantOthers(2, 10, 0)
}
