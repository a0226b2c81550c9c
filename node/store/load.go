package store

import (
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/load"
	"github.com/cairndb/cairn/raftgroup"
)

// This file measures the load of each range: local reads, and applied commands that were proposed on this node. A
// request costs one atomic addition. Keys are sampled only for hot ranges that this node leads, at most
// load.SamplesPerSecond times a second. Only active ranges have loadStats, which are dropped when the range becomes
// idle.

// loadStats measures the load of one range.
type loadStats struct {
	requests atomic.Uint64
	// nextSample is the value of requests at which the keys of a request are sampled next. It is noSample while the
	// range is not hot, and while a sample is being taken.
	nextSample atomic.Uint64
	keepUntil  atomic.Int64 // a base.Instant before which the stats are kept even without requests

	mu         sync.Mutex
	meter      *load.Meter
	counted    uint64                  // requests already passed to meter
	descriptor *metapb.RangeDescriptor // descriptor at the last measurement; nil before the first
	wasLeader  bool                    // this node was the leader at the last measurement
}

const noSample = math.MaxUint64

// allLoadStats holds the stats of active ranges. MeasureLoads removes entries that no replica refers to any more.
type allLoadStats struct {
	mu      sync.Mutex
	byRange map[base.RangeID]*loadStats
}

// loadStats returns the stats of a replica, and creates them if necessary.
func (s *Store) loadStats(id base.RangeID, r *replica) *loadStats {
	if t := r.load.Load(); t != nil {
		return t
	}
	t := &loadStats{}
	t.restart(s, id)
	t.nextSample.Store(noSample)
	if !r.load.CompareAndSwap(nil, t) {
		if other := r.load.Load(); other != nil {
			return other
		}
		return t // the replica hibernated just now: one request is not counted
	}
	s.loads.mu.Lock()
	s.loads.byRange[id] = t
	s.loads.mu.Unlock()
	return t
}

// restart resets the measurement.
func (t *loadStats) restart(s *Store, id base.RangeID) {
	seed := uint64(s.cfg.Incarnation)<<32 ^ uint64(id)
	t.meter, t.counted = load.NewMeter(s.Now(), base.NewRand(seed)), t.requests.Load()
}

// RestartLoad discards the measured load of a range whose shard starts to serve on this node. The shard may have had
// clients before, so its Rate covers only the time from now on, and does not rise slowly from 0.
func (s *Store) RestartLoad(id base.RangeID) {
	r := s.replica(id)
	if r == nil {
		return
	}
	t := s.loadStats(id, r)
	t.keepUntil.Store(int64(s.Now().Add(load.LoadSettle)))
	t.mu.Lock()
	defer t.mu.Unlock()
	t.restart(s, id)
	t.meter.Extrapolate()
	t.descriptor = nil // so that measure does not restart it again
}

// countRead counts a read. It ignores serializable reads of `sys`, with which nodes inspect the cluster: any replica
// serves them, so that no move of a leader would relieve this node. Watching a cluster must not move its leaders.
func (s *Store) countRead(id base.RangeID, r *replica, req, resp proto.Message) {
	if read, ok := req.(*pb.RangeRequest); ok && id == base.RangeSys && read.Serializable {
		return
	}
	t := s.loadStats(id, r)
	if n, due := t.requests.Add(1), t.nextSample.Load(); n >= due && t.nextSample.CompareAndSwap(due, noSample) {
		span, ok := load.OfRead(req, resp)
		t.sample(span, ok)
	}
}

// countApplied adds applied commands to the range's load. n is how many of the commands in entries this node proposed.
func (s *Store) countApplied(id base.RangeID, r *replica, entries []*raftpb.Entry, n int) {
	if v := r.view.Load(); v != nil && v.Descriptor.Shard != nil {
		return // a shard's load is the database's traffic, not Cairn's commands
	}
	t := s.loadStats(id, r)
	upTo, due := t.requests.Add(uint64(n)), t.nextSample.Load()
	if upTo >= due && t.nextSample.CompareAndSwap(due, noSample) {
		t.sample(s.keysOfOwnCommand(entries, (upTo-due)%uint64(n)))
	}
}

// keysOfOwnCommand returns the keys of one of this node's commands in entries. fromEnd selects the command: 0 is the
// last one, 1 the one before it, and so on.
func (s *Store) keysOfOwnCommand(entries []*raftpb.Entry, fromEnd uint64) (load.Span, bool) {
	for _, e := range slices.Backward(entries) {
		if e.GetType() != raftpb.EntryNormal {
			continue
		}
		for _, c := range slices.Backward(raftgroup.DecodeCommands(nil, e.GetData())) {
			if c.ID.Node != s.node {
				continue
			}
			if fromEnd == 0 {
				return load.OfCommand(c.Data)
			}
			fromEnd--
		}
	}
	return load.Span{}, false
}

// sample records the keys of a request if ok is set, and schedules the next sample. The caller has set nextSample to
// noSample.
func (t *loadStats) sample(span load.Span, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if ok {
		t.meter.Touch(span)
	}
	if t.meter.Hot() {
		t.nextSample.Store(t.requests.Load() + t.meter.Gap())
	}
}

// Rate returns the requests per second that this node serves for a range, averaged with load.LoadHalfLife. The rate
// restarts at 0 after a split or a leader change, so a low rate means an idle range only if it persists. Reads that a
// follower serves count only on the follower's node.
func (s *Store) Rate(id base.RangeID) float64 {
	average, _ := s.RecentRates(id)
	return average
}

// RecentRates returns the Rate of a range, and its requests per second during the last LoadInterval.
func (s *Store) RecentRates(id base.RangeID) (average, latest float64) {
	r := s.replica(id)
	if r == nil {
		return 0, 0
	}
	t := r.load.Load()
	if t == nil {
		return 0, 0
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.meter.Rate(), t.meter.LatestRate()
}

func (t *loadStats) rate() float64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.meter.Rate()
}

// RequestRate returns the total requests per second that are served here for ranges led by this node.
func (s *Store) RequestRate() (rate float64) {
	s.loads.mu.Lock()
	active := slices.Collect(maps.Values(s.loads.byRange))
	s.loads.mu.Unlock()
	for _, t := range active {
		t.mu.Lock()
		if t.wasLeader {
			rate += t.meter.Rate()
		}
		t.mu.Unlock()
	}
	return rate
}

// HotRange is a range that has been hot for a while, and the analysis of its load.
type HotRange struct {
	Descriptor *metapb.RangeDescriptor // as of the measurement
	load.Observation
}

// MeasureLoads measures all active ranges, and must be called every LoadInterval. It returns the hot ranges that this
// node leads and that may split. A range is hot if it has served at least thresholdOf(range) requests per second for a
// whole sampling window (meta/load), and is returned once per window. A range whose threshold is 0 is never hot.
func (s *Store) MeasureLoads(thresholdOf func(*metapb.RangeDescriptor) float64) (hot []HotRange) {
	s.loads.mu.Lock()
	ids := slices.Sorted(maps.Keys(s.loads.byRange))
	s.loads.mu.Unlock()
	for _, id := range ids {
		s.loads.mu.Lock()
		t := s.loads.byRange[id]
		s.loads.mu.Unlock()
		r := s.replica(id)
		if r == nil || r.load.Load() != t {
			s.dropLoadStats(id, t)
			continue
		}
		st, ok := s.State(id)
		var d *metapb.RangeDescriptor
		var threshold float64
		if view := r.view.Load(); view != nil {
			d = view.Descriptor
			threshold = thresholdOf(d)
		}
		v := t.measure(s, id, d, ok && st.Role == raftgroup.Leader, threshold)
		if v.Windows > 0 {
			hot = append(hot, HotRange{d, v})
		}
		if v.Rate < LoadIdle && int64(s.Now()) >= t.keepUntil.Load() && r.load.CompareAndSwap(t, nil) {
			s.dropLoadStats(id, t)
		}
	}
	return hot
}

// Rates returns the requests per second of all active ranges.
func (s *Store) Rates() map[base.RangeID]float64 {
	s.loads.mu.Lock()
	active := maps.Clone(s.loads.byRange)
	s.loads.mu.Unlock()
	out := make(map[base.RangeID]float64, len(active))
	for id, t := range active {
		out[id] = t.rate()
	}
	return out
}

func (s *Store) dropLoadStats(id base.RangeID, t *loadStats) {
	s.loads.mu.Lock()
	defer s.loads.mu.Unlock()
	if s.loads.byRange[id] == t {
		delete(s.loads.byRange, id)
	}
}

// measure updates the stats with the requests since the previous call. It resets them after a change of the range's
// span, or when this node becomes the leader. d is nil for a hibernated replica, which can still serve reads.
func (t *loadStats) measure(
	s *Store, id base.RangeID, d *metapb.RangeDescriptor, isLeader bool, threshold float64,
) load.Observation {
	t.mu.Lock()
	defer t.mu.Unlock()
	if d != nil && t.descriptor != nil && (isLeader && !t.wasLeader || !desc.SameSpan(t.descriptor, d)) {
		t.restart(s, id)
	}
	t.descriptor, t.wasLeader = d, isLeader
	if !isLeader || !desc.CanSplit(d) {
		threshold = 0
	}
	wasHot := t.meter.Hot()
	n := t.requests.Load()
	v := t.meter.Observe(s.Now(), n-t.counted, threshold)
	t.counted = n
	switch {
	case !t.meter.Hot():
		t.nextSample.Store(noSample)
	case !wasHot:
		t.nextSample.Store(n + t.meter.Gap())
	}
	return v
}
