package ranges

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/raftgroup"
)

// Reports is an in-memory journal for the schedulers. It covers the ranges that this node leads, and the conditions of
// all its copies of shards. Every change gets the next version, and only the latest one of each range counts. A
// scheduler requests the changes since the last version that it knows, so idle ranges cost nothing, however many there
// are. Reports are hints: after a restart the incarnation differs, and everything is reported again.
//
// Reports is safe for concurrent use. Its methods do not block, except Report, which may read the sizes of ranges.
type Reports struct {
	incarnation base.Incarnation
	measure     func(base.RangeID) (*metapb.RangeDescriptor, int64, bool)

	mu         sync.Mutex
	version    uint64
	led        map[base.RangeID]ledRange
	ended      map[base.RangeID]endedRange
	log        []logEntry // sorted by version; an entry is dead unless it is the latest of its range
	minVersion uint64     // a request for the changes since an older version gets a full report
	// withRate has the ranges whose request rate is not 0.
	withRate map[base.RangeID]struct{}
	// conditions has the copies of shards that have any. Invariant: each of these ranges is in led or in ended.
	conditions map[base.RangeID][]*metapb.Condition
}

// ReplicaStates is the leader's view of the other replicas of a range. The lists are in ascending order.
type ReplicaStates struct {
	Behind   []base.NodeID // nodes whose replica lags behind the leader
	Stuck    []base.NodeID // those of Behind whose copy makes no progress
	Declined []base.NodeID // nodes to which the leader would not hand over now
	Busy     string        // why the scheduler should leave the range alone now, or ""
	// NotServing is set if the range stands for a shard whose leader is not known to be ready.
	NotServing bool
}

func (s ReplicaStates) equal(other ReplicaStates) bool {
	return slices.Equal(s.Behind, other.Behind) && slices.Equal(s.Stuck, other.Stuck) &&
		slices.Equal(s.Declined, other.Declined) && s.Busy == other.Busy && s.NotServing == other.NotServing
}

// ledRange is the latest report on a range that this node leads.
type ledRange struct {
	version    uint64
	keyspace   base.KeyspaceID
	generation base.Generation
	bytes      int64 // unknownSize until the first request
	resolution int64 // see scheduler.SizeResolution
	copyTime   time.Duration
	needs      []allocator.Need
	rate       float64
	replicas   ReplicaStates
	backingUp  bool
}

// endedRange is a range that this node does not lead, but has led, or has reported conditions for.
type endedRange struct {
	version uint64
	index   base.KeyspaceID
}

type logEntry struct {
	version uint64
	id      base.RangeID
}

const unknownSize = -1

// NewReports returns an empty journal. measure returns the descriptor and approximate size of a local range, or false
// if they are unknown. Versions start above 0, because a request with After = 0 asks for everything.
func NewReports(inc base.Incarnation, measure func(base.RangeID) (*metapb.RangeDescriptor, int64, bool)) *Reports {
	return &Reports{
		incarnation: inc,
		measure:     measure,
		version:     1,
		led:         make(map[base.RangeID]ledRange),
		ended:       make(map[base.RangeID]endedRange),
		withRate:    make(map[base.RangeID]struct{}),
		conditions:  make(map[base.RangeID][]*metapb.Condition),
	}
}

// OnReplicaChanged records a change of a replica's role or descriptor.
func (r *Reports) OnReplicaChanged(c raftgroup.StateChange) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l, wasLeader := r.led[c.Range]
	switch {
	case c.Destroyed || c.Role != raftgroup.Leader:
		if wasLeader {
			r.end(c.Range, indexOf(l.keyspace))
		}
	case c.Descriptor == nil:
	case !wasLeader:
		l = ledRange{bytes: unknownSize, resolution: scheduler.SizeResolution(c.Descriptor)}
		l.replicas.NotServing = c.Descriptor.Shard != nil // until the first visit
		fallthrough
	case l.generation != base.Generation(c.Descriptor.Generation):
		if wasLeader && l.bytes != unknownSize {
			l.bytes = unknownSize // it may have been split
		}
		l.keyspace, l.generation = base.KeyspaceID(c.Descriptor.KeyspaceId), base.Generation(c.Descriptor.Generation)
		r.record(c.Range, l)
	}
}

// SetSize records the size of a range.
func (r *Reports) SetSize(id base.RangeID, bytes int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	l, ok := r.led[id]
	switch {
	case !ok:
	case l.bytes == unknownSize: // the latest version was not reported yet, so it can carry the size
		l.bytes = bytes
		r.led[id] = l
	case changedSignificantly(float64(l.bytes), float64(bytes), float64(l.resolution)),
		l.keyspace.Managed() && l.bytes == 0 && bytes > 0: // the scheduler takes 0 for an unknown size
		l.bytes = bytes
		r.record(id, l)
	}
}

// SetCopyTime records how long it takes to copy a shard.
func (r *Reports) SetCopyTime(id base.RangeID, d time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l, ok := r.led[id]; ok && changedSignificantly(l.copyTime.Seconds(), d.Seconds(), 1) {
		l.copyTime = d
		r.record(id, l)
	}
}

// SetBackingUp records whether the leader of a shard is taking a backup.
func (r *Reports) SetBackingUp(id base.RangeID, running bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l, ok := r.led[id]; ok && l.backingUp != running {
		l.backingUp = running
		r.record(id, l)
	}
}

// SetReplicaStates records the leader's view of the other replicas.
func (r *Reports) SetReplicaStates(id base.RangeID, states ReplicaStates) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if l, ok := r.led[id]; ok && !l.replicas.equal(states) {
		l.replicas = states
		r.record(id, l)
	}
}

// SetConditions records a change in the conditions of the local copy of a shard, whether or not this node leads it. The
// conditions must not be modified afterwards.
func (r *Reports) SetConditions(id base.RangeID, conditions []*metapb.Condition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(conditions) == 0 {
		delete(r.conditions, id)
	} else {
		r.conditions[id] = conditions
	}
	if l, ok := r.led[id]; ok {
		r.record(id, l)
	} else {
		r.end(id, base.KeyspaceMeta) // the index of all shards
	}
}

// SetRates records the request rates of the active ranges. All others are idle.
func (r *Reports) SetRates(rates map[base.RangeID]float64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for id := range r.withRate {
		if _, active := rates[id]; !active {
			r.setRate(id, 0)
		}
	}
	for id, rate := range rates {
		r.setRate(id, rate)
	}
	assert.Debug(len(r.withRate) <= len(r.led), "a range that is not led here keeps its rate")
}

func (r *Reports) setRate(id base.RangeID, rate float64) {
	l, ok := r.led[id]
	minRate := reportRate
	if l.keyspace.Managed() {
		minRate = reportShardRate
	}
	if rate < minRate {
		rate = 0
	}
	if rate == 0 || !ok {
		delete(r.withRate, id)
	} else {
		r.withRate[id] = struct{}{}
	}
	if ok && changedSignificantly(l.rate, rate, minRate) {
		l.rate = rate
		r.record(id, l)
	}
}

// changedSignificantly reports whether a figure has changed significantly.
func changedSignificantly(old, now, minChange float64) bool {
	return math.Abs(now-old) >= max(minChange, reportShare*old)
}

// record stores a range that this node leads, with the next version.
func (r *Reports) record(id base.RangeID, l ledRange) {
	r.version++
	l.version = r.version
	r.led[id] = l
	delete(r.ended, id)
	r.appendLog(id)
}

// end records that this node does not lead a range. The journal remembers up to maxEndedRanges such ranges, in addition
// to those with conditions. Beyond that it forgets them, and the schedulers that have not heard of them yet get a full
// report.
func (r *Reports) end(id base.RangeID, index base.KeyspaceID) {
	delete(r.led, id)
	delete(r.withRate, id)
	r.version++
	r.ended[id] = endedRange{r.version, index}
	r.appendLog(id)
	if len(r.ended) <= maxEndedRanges+len(r.conditions) {
		return
	}
	maps.DeleteFunc(r.ended, func(id base.RangeID, _ endedRange) bool { return r.conditions[id] == nil })
	r.minVersion, r.log = r.version, r.log[:0]
	// Give the other ranges versions above minVersion. Otherwise a full report would start over after its first page.
	for id, l := range r.led {
		r.version++
		l.version = r.version
		r.led[id] = l
		r.log = append(r.log, logEntry{r.version, id})
	}
	for id, e := range r.ended {
		r.version++
		r.ended[id] = endedRange{r.version, e.index}
		r.log = append(r.log, logEntry{r.version, id})
	}
}

// appendLog appends an entry for the latest version, and removes dead entries once they are the majority.
func (r *Reports) appendLog(id base.RangeID) {
	assert.Debug(len(r.log) == 0 || r.log[len(r.log)-1].version < r.version,
		"the journal of reports is not sorted by version")
	r.log = append(r.log, logEntry{r.version, id})
	if len(r.log) > 2*(len(r.led)+len(r.ended))+reportPage {
		r.log = slices.DeleteFunc(r.log, func(e logEntry) bool { return !r.isLatest(e) })
	}
}

func (r *Reports) isLatest(e logEntry) bool {
	return r.led[e.id].version == e.version || r.ended[e.id].version == e.version
}

// Report returns the changes since the requested version. It returns at most one page, and sets More if there are
// others.
func (r *Reports) Report(req *kvpb.ReportRequest) *kvpb.ReportResponse {
	after, all := req.After, false
	r.mu.Lock()
	defer r.mu.Unlock()
	if after == 0 || base.Incarnation(req.Incarnation) != r.incarnation || after < r.minVersion || after > r.version {
		after, all = 0, true
	}
	page, upTo, more := r.page(after, base.KeyspaceID(req.KeyspaceId))
	assert.Debug(upTo > after || upTo == after && !more, "a page of a report makes no progress")
	r.mu.Unlock()
	fresh := r.measureAll(page)
	r.mu.Lock()
	out := &kvpb.ReportResponse{Version: upTo, Incarnation: uint64(r.incarnation), All: all, More: more}
	for _, id := range page {
		l, isLeader := r.led[id]
		current, wasMeasured := fresh[id]
		if isLeader && wasMeasured && l.bytes == unknownSize {
			l.bytes = current.bytes
			r.led[id] = l // no new version: the size belongs to the version reported now
		}
		switch {
		case isLeader:
			out.Ranges = append(out.Ranges, l.report(id, current.descriptor))
		case !all:
			out.Ended = append(out.Ended, uint64(id))
		}
		if conditions := r.conditions[id]; conditions != nil {
			out.Copies = append(out.Copies, &kvpb.CopyReport{RangeId: uint64(id), Conditions: conditions})
		}
	}
	return out
}

// page returns the ranges of an index that changed after a version, and the version that the page covers.
func (r *Reports) page(after uint64, index base.KeyspaceID) (ids []base.RangeID, upTo uint64, more bool) {
	at, _ := slices.BinarySearchFunc(r.log, after+1, func(e logEntry, v uint64) int {
		return cmp.Compare(e.version, v)
	})
	for _, e := range r.log[at:] {
		if len(ids) >= reportPage {
			return ids, upTo, true
		}
		upTo = e.version
		l, isLeader := r.led[e.id]
		switch {
		case isLeader && l.version == e.version && indexOf(l.keyspace) == index,
			!isLeader && r.ended[e.id].version == e.version && r.ended[e.id].index == index:
			ids = append(ids, e.id)
		}
	}
	return ids, r.version, false
}

// measurement is the current descriptor and size of a range.
type measurement struct {
	descriptor *metapb.RangeDescriptor
	bytes      int64
}

// measureAll measures the ranges of a page whose size is unknown, because they have changed or this node has become
// their leader since the last report.
func (r *Reports) measureAll(page []base.RangeID) map[base.RangeID]measurement {
	var wanted []base.RangeID
	r.mu.Lock()
	for _, id := range page {
		if l, ok := r.led[id]; ok && l.bytes == unknownSize {
			wanted = append(wanted, id)
		}
	}
	r.mu.Unlock()
	out := make(map[base.RangeID]measurement, len(wanted))
	for _, id := range wanted {
		if d, bytes, ok := r.measure(id); ok {
			out[id] = measurement{d, bytes}
		}
	}
	return out
}

// report builds the report on a range. If d is nil, the report has only the IDs and the generation of the descriptor,
// and the scheduler finds the rest in the index.
func (l *ledRange) report(id base.RangeID, d *metapb.RangeDescriptor) *kvpb.RangeReport {
	if d == nil {
		d = &metapb.RangeDescriptor{
			RangeId:    uint64(id),
			KeyspaceId: uint64(l.keyspace),
			Generation: uint64(l.generation),
		}
	}
	return &kvpb.RangeReport{
		Descriptor_:       d,
		Bytes:             uint64(max(0, l.bytes)),
		RequestsPerSecond: l.rate,
		Behind:            nodeNumbers(l.replicas.Behind),
		Stuck:             nodeNumbers(l.replicas.Stuck),
		Declined:          nodeNumbers(l.replicas.Declined),
		Busy:              l.replicas.Busy,
		Needs:             scheduler.NeedsToProto(l.needs),
		BackingUp:         l.backingUp,
		NotServing:        l.replicas.NotServing,
		CopyMicros:        l.copyTime.Microseconds(),
	}
}

func nodeNumbers(nodes []base.NodeID) (out []uint64) {
	for _, n := range nodes {
		out = append(out, uint64(n))
	}
	return out
}

// indexOf returns the keyspace whose leaders schedule the ranges of ks: its index, or root for root itself.
func indexOf(ks base.KeyspaceID) base.KeyspaceID {
	if index, ok := route.IndexKeyspace(ks); ok {
		return index
	}
	return base.KeyspaceRoot
}
