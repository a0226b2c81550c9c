package scheduler

import (
	"fmt"
	"maps"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
)

// Capacity is the capacity of a node that is asked to take a replica.
type Capacity struct {
	// RejectReason is the reason why the node accepts no replicas at all, such as a cordon. It is empty if the node
	// accepts replicas.
	RejectReason string
	// Moves is the policy's limit of replicas that arrive at once. 0 means one.
	Moves int
	// Snapshots is the number of snapshots that arrive now without a reservation.
	Snapshots int
	// Pools has the node's volumes and memory, as far as they are measured.
	Pools []allocator.Pool
}

// Reservations are the replicas that a node has promised to take. They keep several schedulers, which do not know of
// each other, from overloading it. A promise expires unless it is renewed. Nothing is stored: a restarted node has
// promised nothing.
//
// Urgent requests (repairs, relocations and drains) take precedence over requests that only improve placement. After
// the node has refused an urgent request, it grants only urgent requests for as long as the scheduler keeps retrying.
type Reservations struct {
	promises      map[reservation]promise
	refusedUrgent map[reservation]base.Instant // refused urgent requests, and until when they take precedence
	arrivals      map[base.RangeID]arrival
}

type reservation struct {
	scheduler uint64
	id        base.RangeID
}

type promise struct {
	seq    uint64
	demand allocator.Demand
	until  base.Instant

	started      bool             // the copy may be arriving
	lowest       map[string]int64 // the lowest usage of each pool since the promise was made, by ID
	includesCopy bool             // lowest may include a part of the copy
}

// NewReservations returns an empty set.
func NewReservations() *Reservations {
	return &Reservations{
		promises:      make(map[reservation]promise),
		refusedUrgent: make(map[reservation]base.Instant),
		arrivals:      make(map[base.RangeID]arrival),
	}
}

// Reserve answers a request.
func (r *Reservations) Reserve(m *kvpb.ReserveRequest, room Capacity, now base.Instant) *kvpb.ReserveResponse {
	r.expire(now)
	key := reservation{m.Scheduler, base.RangeID(m.RangeId)}
	existing, renewed := r.promises[key]
	switch {
	case renewed && existing.seq > m.Seq:
		return refuse("superseded by a newer decision of the same scheduler")
	case m.Release:
		if existing.demand.Group != "" {
			r.arrivals[key.id] = arrival{existing.demand, now.Add(arrivalDelay)}
		}
		delete(r.promises, key)
		delete(r.refusedUrgent, key)
		return &kvpb.ReserveResponse{}
	}
	delete(r.promises, key)
	h := existing
	if !renewed {
		h.lowest = map[string]int64{}
	}
	h.seq, h.demand, h.started = m.Seq, demandOf(m), m.Started
	h.until = now.Add(change.Timeout(m.TimeoutMicros))
	if danger := h.watch(room.Pools); danger != "" && (renewed || m.Started) {
		r.promises[key] = h // the copy takes its space until it is removed
		return &kvpb.ReserveResponse{Refused: danger, Final: true}
	}
	why := r.whyNoRoom(key.id, h.demand, m.Urgent, renewed || m.Started, room)
	if why == "" || m.Started { // a refusal does not stop a copy that has started
		r.promises[key] = h
	}
	switch {
	case why == "":
		delete(r.refusedUrgent, key)
		return &kvpb.ReserveResponse{Granted: true}
	case m.Urgent && len(r.refusedUrgent) < maxRefusedUrgent:
		r.refusedUrgent[key] = now.Add(3 * DecideRetry) // covers two retries and their network delay
	}
	return refuse(why)
}

// whyNoRoom returns the reason why another replica is refused, or "". A promise that is renewed is never withdrawn in
// favour of others.
func (r *Reservations) whyNoRoom(id base.RangeID, d allocator.Demand, urgent, renewed bool, room Capacity) string {
	load, ranges := moveCost(d), map[base.RangeID]bool{}
	for k, h := range r.promises {
		if k.id != id && !ranges[k.id] {
			load += moveCost(h.demand)
			ranges[k.id] = true
		}
	}
	limit, lack := max(room.Moves, 1), r.lackOfRoom(id, d, room.Pools)
	switch n := len(ranges) + room.Snapshots; {
	case room.RejectReason != "":
		return room.RejectReason
	case renewed:
		return ""
	case load+room.Snapshots*ReserveSmallShare > limit*ReserveSmallShare:
		return fmt.Sprintf("is already receiving %d replicas; the limit is %d", n, limit)
	case lack != "":
		return lack
	case !urgent && len(r.refusedUrgent) > 0:
		return "is reserved for ranges that lack a replica"
	}
	return ""
}

// moveCost returns how much a replica counts against the limit of moves, where a full move is ReserveSmallShare. Almost
// empty replicas count less, because they arrive within milliseconds, and a new cluster should receive them together.
// A shard of 0 bytes counts in full, because a storage reports that size until it has measured the copy.
func moveCost(d allocator.Demand) int {
	isUnmeasured := d.Group != "" && d.Bytes == 0
	if d.Bytes < ReserveSmallBytes && !isUnmeasured {
		return 1
	}
	return ReserveSmallShare
}

// Held returns the number of promised replicas and their total size.
func (r *Reservations) Held(now base.Instant) (ranges int, bytes int64) {
	r.expire(now)
	ids := map[base.RangeID]bool{}
	for k, h := range r.promises {
		if !ids[k.id] {
			ids[k.id] = true
			bytes += h.demand.Bytes
		}
	}
	return len(ids), bytes
}

// Reserved reports whether a replica of the range was reserved.
func (r *Reservations) Reserved(id base.RangeID, now base.Instant) bool {
	r.expire(now)
	for k := range r.promises {
		if k.id == id {
			return true
		}
	}
	return false
}

func (r *Reservations) expire(now base.Instant) {
	maps.DeleteFunc(r.promises, func(_ reservation, h promise) bool { return now >= h.until })
	maps.DeleteFunc(r.arrivals, func(_ base.RangeID, a arrival) bool { return now >= a.until })
	maps.DeleteFunc(r.refusedUrgent, func(_ reservation, until base.Instant) bool { return now >= until })
}

func refuse(why string) *kvpb.ReserveResponse {
	return &kvpb.ReserveResponse{Refused: why, RetryAfterMicros: uint64(DecideRetry / time.Microsecond)}
}
