package operations

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
)

func activeOperations(t *testing.T, m *Manager) []*metapb.Operation {
	t.Helper()
	ops, err := m.List(t.Context(), false)
	if err != nil {
		t.Fatal(err)
	}
	return ops
}

// A move that was decided before the hold puts a second voter of a range on the nodes.
func TestHoldIsJudgedAfterEarlierMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 5, three...)
		m := w.manager(false)
		m.cfg.Settle = operation.SettleTime
		time.AfterFunc(5*time.Second, func() { w.put(t, "r100 ks100 [-∞, m) gen 8: 1@n3 2@n1 4@n5 next 5") })
		resp, err := m.SafeToStop(t.Context(), []uint64{3, 5}, time.Hour)
		if err != nil || resp.Safe || resp.HoldOpId != 0 || resp.Findings[0].RangeId != 100 {
			t.Errorf("got %v, error %v; want an objection because of r100", resp, err)
		}
		if ops := activeOperations(t, m); len(ops) > 0 {
			t.Errorf("got %v, want the nodes released", ops)
		}
	})
}

func TestHoldIsReleasedIfCallerLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newWorld(t, 5, three...).manager(false)
		m.cfg.Settle = operation.SettleTime
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if resp, err := m.SafeToStop(ctx, []uint64{3}, time.Hour); err == nil || len(activeOperations(t, m)) > 0 {
			t.Errorf("got %v, error %v, operations %v; want an error, and no hold", resp, err, activeOperations(t, m))
		}
	})
}

func TestHoldIgnoresWallClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 5, three...)
		m, jump := w.manager(true), time.Duration(0)
		m.cfg.UnixMicros = func() int64 { return w.unixMicros() + jump.Microseconds() }
		if _, err := m.SafeToStop(t.Context(), []uint64{3}, time.Hour); err != nil {
			t.Fatal(err)
		}
		stepMoves(t, m)
		jump = 24 * time.Hour
		stepMoves(t, m)
		if resp, err := m.SafeToStop(t.Context(), []uint64{1}, 0); err != nil || resp.Safe ||
			!strings.Contains(resp.Findings[0].What, "n3 as stopped") {
			t.Errorf("after the clock has jumped: got %v, error %v; want an objection because of n3", resp, err)
		}
		w.advance(61 * time.Minute)
		stepMoves(t, m)
		if len(activeOperations(t, m)) > 0 {
			t.Error("the hold has not ended after its time")
		}
	})
}
