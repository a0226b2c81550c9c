package node

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup/support"
)

// faults injects disk and clock faults on request, for tests of real processes. (Libraries such as libfaketime have no
// effect on Go programs.) Without Config.UnsafeTesting it refuses all requests, and the node uses the disk and the
// clock of the machine directly.
//
// Clock drift affects all that reads the store's clock: support, leases, elections, heartbeats and request deadlines.
// Clock steps affect the wall clock. Runtime timers are accurate: they wake a loop on time, which then reads the faulty
// clock.
type faults struct {
	nodepb.UnimplementedFaultsServer
	logger *slog.Logger
	disk   *engine.DiskFaults          // nil: all requests are refused
	clock  func() base.Instant         // the store's clock
	skew   skew                        // the deviation of the store's clock
	wall   skew                        // the deviation of the wall clock
	store  atomic.Pointer[store.Store] // nil before the node has joined a cluster
}

func newFaults(cfg *Config) *faults {
	f := &faults{logger: cfg.Logger, clock: store.Now}
	if cfg.UnsafeTesting {
		f.disk, f.clock = engine.NewDiskFaults(), f.skew.now
		cfg.Logger.Warn("UNSAFE: any client can make the disk and the clock of this node fail (--unsafe-testing)")
	}
	return f
}

// SetFaults implements nodepb.FaultsServer.
func (f *faults) SetFaults(_ context.Context, req *nodepb.SetFaultsRequest) (*nodepb.SetFaultsResponse, error) {
	if f.disk == nil {
		return nil, status.Error(codes.FailedPrecondition, "faults are for tests: start the node with --unsafe-testing")
	}
	d, c := req.GetDisk(), req.GetClock()
	if m := c.GetDriftMillionths(); max(m, -m) > support.MaxDrift*1000 {
		return nil, status.Errorf(codes.InvalidArgument,
			"clock drift of %d ppm exceeds the %d ppm that leases allow for", m, support.MaxDrift*1000)
	}
	f.logger.Warn("faults", "disk", d, "clock", c)
	f.disk.Set(engine.DiskState{
		StallSyncs: d.GetStallSyncs(),
		Slow:       time.Duration(d.GetSlowMicros()) * time.Microsecond,
		FailReads:  d.GetFailReads(),
		FailWrites: d.GetFailWrites(),
		FailSyncs:  d.GetFailSyncs(),
		Full:       d.GetFull(),
	})
	f.skew.set(0, c.GetDriftMillionths(), false /* frozen */)
	f.wall.set(time.Duration(c.GetStepNanos()), c.GetDriftMillionths(), c.GetFrozen())
	return &nodepb.SetFaultsResponse{ClockNanos: int64(f.skew.now())}, nil
}

// maxNewRanges limits the ranges of one call of CreateRanges.
const maxNewRanges = 1000

// CreateRanges implements nodepb.FaultsServer.
func (f *faults) CreateRanges(
	_ context.Context, req *nodepb.CreateRangesRequest,
) (*nodepb.CreateRangesResponse, error) {
	if f.disk == nil {
		return nil, status.Error(codes.FailedPrecondition,
			"ranges without a keyspace are for tests: start the node with --unsafe-testing")
	}
	if req.First <= uint64(base.RangeDefault) || req.Count > maxNewRanges || len(req.Nodes) == 0 {
		return nil, status.Errorf(codes.InvalidArgument,
			"want range ids above %d, at most %d ranges, and at least one node", base.RangeDefault, maxNewRanges)
	}
	st := f.store.Load()
	if st == nil {
		return nil, status.Error(codes.Unavailable, "the node is not part of a cluster yet")
	}
	var ds []*metapb.RangeDescriptor
	for id := req.First; id < req.First+req.Count; id++ {
		d := &metapb.RangeDescriptor{
			RangeId:       id,
			KeyspaceId:    id,
			Generation:    1,
			NextReplicaId: uint64(len(req.Nodes) + 1),
		}
		for i := range req.Nodes {
			n := req.Nodes[(id+uint64(i))%uint64(len(req.Nodes))] // rotate the nodes, because the first replica leads
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: uint64(i + 1),
				NodeId:    n,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		ds = append(ds, d)
	}
	if err := st.CreateReplicas(ds...); err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return &nodepb.CreateRangesResponse{}, nil
}

// unixMicros returns the wall clock time, including injected faults.
func (f *faults) unixMicros() int64 {
	now := time.Now()
	if f.disk != nil {
		now = now.Add(f.wall.now().Sub(store.Now()))
	}
	return now.UnixMicro()
}

// skew is a clock that deviates from the machine's.
type skew struct {
	mu            sync.Mutex
	changedAt     base.Instant // machine's clock at the last change
	valueAtChange base.Instant // this clock at the last change
	drift         int64        // parts in a million
	frozen        bool
}

func (s *skew) now() base.Instant {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.read(store.Now())
}

func (s *skew) read(machine base.Instant) base.Instant {
	if s.frozen {
		return s.valueAtChange
	}
	d := int64(machine - s.changedAt)
	return s.valueAtChange + base.Instant(d+d/1_000_000*s.drift+d%1_000_000*s.drift/1_000_000)
}

func (s *skew) set(step time.Duration, drift int64, frozen bool) {
	machine := store.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.valueAtChange, s.changedAt = s.read(machine).Add(step), machine
	s.drift, s.frozen = drift, frozen
}
