package operations

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// stepMoves takes one step of the loops that count operations and drive moves.
func stepMoves(t *testing.T, m *Manager) {
	t.Helper()
	_, dispatchErr := m.dispatch(t.Context())
	_, stepErr := m.moves.Step(t.Context())
	if err := errors.Join(dispatchErr, stepErr); err != nil {
		t.Fatal(err)
	}
}

// startWithHangingScan starts the manager of the leader of `sys` with a decommission, whose scan of the index hangs
// until the test ends.
func startWithHangingScan(t *testing.T, w *world) *Manager {
	m := w.manager(true)
	if _, _, err := m.Begin(t.Context(), &metapb.Operation{Kind: decommission, Nodes: []uint64{4}}, false); err != nil {
		t.Fatal(err)
	}
	var hangs atomic.Bool
	w.onIndexRead = func() {
		if hangs.CompareAndSwap(false, true) {
			<-t.Context().Done()
		}
	}
	m.Start()
	t.Cleanup(m.Stop)
	synctest.Wait()
	if !hangs.Load() {
		t.Fatal("the decommission does not scan the index")
	}
	return m
}

func TestSlowScanDoesNotDelayRollback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, _ := finalizedWorld(t)
		m := startWithHangingScan(t, w)
		setConfig(t, m, "x: 1", nil)
		op, _, err := m.Begin(t.Context(), rollOut(1), false)
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		const cancel = clusterpb.OperationChange_OPERATION_CHANGE_CANCEL
		if op, err = m.Change(t.Context(), op.OpId, cancel, false); err != nil || !operation.Active(op) {
			t.Fatalf("got %v, error %v; want a rollback that has only started", op, err)
		}
		synctest.Wait()
		if op, err = m.Operation(t.Context(), op.OpId); err != nil || operation.Active(op) {
			t.Errorf("got %v, error %v; want a completed rollback", op, err)
		}
	})
}

// The shard's group was dropped, so the first step of the restore ends it.
func TestSlowScanDoesNotDelayRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id, dropped = 2, 200
		w := newWorld(t, 4, three...)
		m := startWithHangingScan(t, w)
		w.set(sysrecords.TombstoneKey(dropped), &metapb.KeyspaceRecord{})
		w.set(sysrecords.OperationKey(id), &metapb.Operation{
			OpId:        id,
			State:       metapb.OperationState_OPERATION_STATE_RUNNING,
			Replacement: &metapb.Replacement{KeyspaceId: dropped},
		})
		m.OnApplied(store.Applied{Range: base.RangeSys})
		synctest.Wait()
		if op, err := m.Operation(t.Context(), id); err != nil || operation.Active(op) {
			t.Errorf("got %v, error %v; want an operation that has ended", op, err)
		}
	})
}
