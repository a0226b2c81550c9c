package operation

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// ReplicaCounts counts what nodes hold, from stored descriptors that are added one by one, so that a million of them
// need not be in memory.
type ReplicaCounts struct {
	At     base.Instant // when reading them began
	Ranges uint64
	of     map[uint64]*Holding
}

// Holding is what a node holds.
type Holding struct {
	Replicas uint64
	Some     []uint64 // the lowest range ids
}

// Add counts a range.
func (t *ReplicaCounts) Add(d *metapb.RangeDescriptor) {
	if t.of == nil {
		t.of = make(map[uint64]*Holding)
	}
	t.Ranges++
	for _, r := range d.Replicas {
		h := t.of[r.NodeId]
		if h == nil {
			h = &Holding{}
			t.of[r.NodeId] = h
		}
		h.Replicas++
		at, _ := slices.BinarySearch(h.Some, d.RangeId)
		if h.Some = slices.Insert(h.Some, at, d.RangeId); len(h.Some) > OperationSome {
			h.Some = h.Some[:OperationSome]
		}
	}
}

// Of returns what the node holds.
func (t *ReplicaCounts) Of(node uint64) Holding {
	if h := t.of[node]; h != nil {
		return *h
	}
	return Holding{}
}

// Pace measures the progress of an operation by the monotonic clock of one node. It is not stored: each leader of `sys`
// starts its own, and continues it when it leads again.
type Pace struct {
	since        base.Instant // start of the measurement; 0 if there is none yet
	first, bytes uint64
	left, rest   uint64       // at the last observation
	moved        base.Instant // when progress was last seen
	marked       map[uint64]sighting
}

// sighting is when a generation of a node's record was first seen.
type sighting struct {
	generation uint64
	at         base.Instant
}

// Marked returns when this generation of the record was first seen here. That is never before it was written, whatever
// the clocks say.
func (p *Pace) Marked(r *metapb.NodeRecord, now base.Instant) base.Instant {
	if p.marked == nil {
		p.marked = make(map[uint64]sighting)
	}
	if m, ok := p.marked[r.NodeId]; ok && m.generation == r.Generation {
		return m.at
	}
	p.marked[r.NodeId] = sighting{r.Generation, now}
	return now
}

// HoldLeft returns the remaining time of a hold. It counts from the first call, so a hold lasts longer if `sys` changes
// its leader, but no clock can shorten it.
func (p *Pace) HoldLeft(op *metapb.Operation, now base.Instant) time.Duration {
	p.since = cmp.Or(p.since, now)
	return HoldTime(op) - now.Sub(p.since)
}

// Observe records what is left. If it has grown, because ranges split or replicas arrived, the measurement starts anew.
func (p *Pace) Observe(now base.Instant, left, bytes uint64) {
	if p.since == 0 || left > p.left {
		*p = Pace{since: now, first: left, bytes: bytes, moved: now, marked: p.marked}
	} else if left < p.left || bytes < p.rest {
		p.moved = now
	}
	p.left, p.rest = left, bytes
}

// Stalled reports whether there has been no progress for a while.
func (p *Pace) Stalled(now base.Instant) bool {
	return p.since != 0 && now.Sub(p.moved) >= OperationStalled
}

// Estimate returns the expected remaining time in microseconds, or 0 if unknown.
func (p *Pace) Estimate(now base.Instant) int64 {
	took := float64(now.Sub(p.since).Microseconds())
	switch {
	case p.since == 0 || took <= 0 || p.Stalled(now):
		return 0
	case p.bytes > p.rest && p.rest > 0 && (p.bytes >= estimateBytes || p.first == p.left):
		return int64(took * float64(p.rest) / float64(p.bytes-p.rest))
	case p.first > p.left:
		return int64(took * float64(p.left) / float64(p.first-p.left))
	}
	return 0
}
