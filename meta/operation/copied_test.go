package operation

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestPartialCopyCountsAsProgress(t *testing.T) {
	op, pace := &metapb.Operation{
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		State:   metapb.OperationState_OPERATION_STATE_RUNNING,
		RangeId: 100,
		Voters:  []uint64{1},
	}, &Pace{}
	w := &ClusterState{
		Now:   base.Instant(1),
		Nodes: []*metapb.NodeRecord{{NodeId: 1}},
		Range: &metapb.RangeDescriptor{},
		Bytes: map[uint64]uint64{100: 4000},
	}
	op = nextRelocate(op, w, pace).Op
	took := StalledAfter + estimateInterval
	w.Now, w.NowMicros, w.Copied = w.Now.Add(took), took.Microseconds(), 1000
	op = nextRelocate(op, w, pace).Op
	if op.GetBytesLeft() != 3000 || op.BytesTotal != 4000 ||
		op.Waiting != "" || op.EstimateMicros != 3*took.Microseconds() {
		t.Errorf("got %v, want 3000 of 4000 bytes left, with an estimate of %s", op, 3*took)
	}
}

func TestEstimateIgnoresSizeOfNearlyEmptyStore(t *testing.T) {
	pace, start := &Pace{}, base.Instant(1)
	pace.Observe(start, 600, 68_000)
	pace.Observe(start.Add(time.Minute), 300, 67_999)
	if got := time.Duration(pace.Estimate(start.Add(time.Minute))) * time.Microsecond; got != time.Minute {
		t.Errorf("got an estimate of %s after half of the replicas moved in a minute, want 1m0s", got)
	}
}
