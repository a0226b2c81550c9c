package operation

import (
	"cmp"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// ReplicaCounts counts the replicas on each node. Descriptors are added one by one, so that they need not all be in
// memory.
type ReplicaCounts struct {
	At     base.Instant // when the scan of the descriptors began
	Ranges uint64
	byNode map[uint64]*Holding
}

// Holding summarizes the replicas on one node.
type Holding struct {
	Replicas uint64
	Examples []uint64 // the lowest range IDs, as examples
}

// Add counts a range.
func (t *ReplicaCounts) Add(d *metapb.RangeDescriptor) {
	if t.byNode == nil {
		t.byNode = make(map[uint64]*Holding)
	}
	t.Ranges++
	for _, r := range d.Replicas {
		h := t.byNode[r.NodeId]
		if h == nil {
			h = &Holding{}
			t.byNode[r.NodeId] = h
		}
		h.Replicas++
		at, _ := slices.BinarySearch(h.Examples, d.RangeId)
		h.Examples = slices.Insert(h.Examples, at, d.RangeId)
		if len(h.Examples) > MaxExamples {
			h.Examples = h.Examples[:MaxExamples]
		}
	}
}

// Of returns what the node holds.
func (t *ReplicaCounts) Of(node uint64) Holding {
	if h := t.byNode[node]; h != nil {
		return *h
	}
	return Holding{}
}

// Pace measures the progress of an operation by the monotonic clock of one node. It is not stored: each node that
// becomes the leader of `sys` starts its own measurement.
type Pace struct {
	since                      base.Instant // start of the measurement; 0 if there is none yet
	initialCount, initialBytes uint64       // the replicas or leaders, and the bytes, left at that time
	countLeft, bytesLeft       uint64       // the same at the last observation
	lastProgress               base.Instant // when progress was last seen
	marked                     map[uint64]sighting
}

// sighting is when a generation of a node's record was first seen.
type sighting struct {
	generation uint64
	seenAt     base.Instant
}

// FirstSeen returns when this node first saw this generation of the record. Unlike a timestamp in the record, the
// result is never earlier than the write, even if clocks differ.
func (p *Pace) FirstSeen(r *metapb.NodeRecord, now base.Instant) base.Instant {
	if p.marked == nil {
		p.marked = make(map[uint64]sighting)
	}
	if m, ok := p.marked[r.NodeId]; ok && m.generation == r.Generation {
		return m.seenAt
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

// Observe records how many replicas or leaders, and how many bytes, still have to move. If the count has grown, because
// ranges split or replicas arrived, the measurement starts again.
func (p *Pace) Observe(now base.Instant, left, bytes uint64) {
	if p.since == 0 || left > p.countLeft {
		*p = Pace{since: now, initialCount: left, initialBytes: bytes, lastProgress: now, marked: p.marked}
	} else if left < p.countLeft || bytes < p.bytesLeft {
		p.lastProgress = now
	}
	p.countLeft, p.bytesLeft = left, bytes
}

// Stalled reports whether there has been no progress for a while.
func (p *Pace) Stalled(now base.Instant) bool {
	return p.since != 0 && now.Sub(p.lastProgress) >= StalledAfter
}

// Estimate returns the expected remaining time in microseconds, or 0 if unknown.
func (p *Pace) Estimate(now base.Instant) int64 {
	took := float64(now.Sub(p.since).Microseconds())
	switch {
	case p.since == 0 || took <= 0 || p.Stalled(now):
		return 0
	case p.initialBytes > p.bytesLeft && p.bytesLeft > 0 &&
		(p.initialBytes >= minBytesForEstimate || p.initialCount == p.countLeft):
		return int64(took * float64(p.bytesLeft) / float64(p.initialBytes-p.bytesLeft))
	case p.initialCount > p.countLeft:
		return int64(took * float64(p.countLeft) / float64(p.initialCount-p.countLeft))
	}
	return 0
}
