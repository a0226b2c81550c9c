// Package lessor determines when the client leases of a range expire (docs/design/client-leases.md). The leader of a
// range has a Lessor, which stores the deadline of each lease that is anchored there. A Lessor is a state machine
// without I/O: it is given the time, and returns the leases to revoke. It exists for one term of leadership. It
// replicates the deadlines of leases that are not being renewed (checkpoint.go), so regular keep-alives need no log
// entry.
//
// No lease expires early. The lessor does not count wall time, but only time during which clients could have renewed
// their leases. If two steps are more than MaxStepGap apart, the node or something that it depended on was stalled. If
// the range's leader lease does not hold at a step, the node could not answer clients. Neither interval counts, for any
// lease. A new leader gives a lease without a stored expiry its full TTL again, because it does not know the latest
// keep-alives. Only a leader with a valid leader lease proposes a revoke, and the proposal can only commit in its own
// term.
//
// Every lease without keep-alives ends eventually. The lessor repeats a revoke until it is known to be applied, and
// completes revokes that others started. The number of pending revokes is limited, so 10,000 leases that expire at once
// are revoked gradually.
package lessor

import (
	"math"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// GrantTTL returns the TTL in seconds for a requested one, with etcd's limits.
func GrantTTL(requested int64) (int64, error) {
	if requested > base.LeaseMaxTTL {
		return 0, rpctypes.ErrGRPCLeaseTTLTooLarge
	}
	return max(requested, base.LeaseMinTTL), nil
}

// Lessor holds the leases of one range during one leadership. It is not safe for concurrent use.
type Lessor struct {
	leases map[int64]*lease

	// elapsed is the time that has counted against the leases, up to lastStep. It continues the range's lease clock.
	elapsed  time.Duration
	lastStep base.Instant
	// leaderLeaseHeld reports whether the range's leader lease held at lastStep.
	leaderLeaseHeld bool

	alive    queue // live leases, ordered by the elapsed time of their next check
	timers   queue // leases that are revoking or waiting, ordered by the instant at which they become due
	due      []*lease
	revoking int // number of pending revokes

	checkpoints checkpoints
}

type state uint8

const (
	alive    state = iota + 1 // in Lessor.alive
	due                       // in Lessor.due: to be revoked
	revoking                  // in Lessor.timers: revoke pending, repeated if its outcome remains unknown
	waiting                   // in Lessor.timers: due after a pause
	removed                   // in no queue, or still in Lessor.due
)

// lease is the state of a lease, about 100 bytes.
type lease struct {
	id, grantNumber, ttl int64
	deadline             time.Duration // the value of Lessor.elapsed at which the lease expires
	sortKey              int64         // orders the lease in its queue; in Lessor.alive, sortKey <= deadline
	index                int           // position in its queue
	state                state
	ending               bool // a revoke has started
	renewed              bool // this lessor has renewed the lease
	expiry               expiryState
	checkpoint           uint64 // number of the latest checkpoint that included the lease
}

// Revoke identifies a lease to revoke, by its ID and its grant number (kvpb.LeaseRecord.GrantedRevision, which is a
// counter, not a revision).
type Revoke struct{ ID, Granted int64 }

// New returns the lessor for a new leadership, after the leader has applied an entry of its own term. Load must follow.
// clock is the range's stored lease clock.
func New(now base.Instant, clock *kvpb.LeaseClock) *Lessor {
	elapsed := time.Duration(clock.GetElapsedNanos())
	return &Lessor{
		leases:   make(map[int64]*lease),
		elapsed:  elapsed,
		lastStep: now,
		checkpoints: checkpoints{
			number:    clock.GetCheckpoint(),
			electedAt: elapsed,
			savedAt:   elapsed,
			scannedAt: elapsed,
		},
	}
}

// Len returns the number of leases.
func (l *Lessor) Len() int { return len(l.leases) }

// Load adds leases read from the range, at the start of a leadership or after a merge. New ones get their full TTL from
// now on, unless they have a stored expiry.
func (l *Lessor) Load(leases []*kvpb.LeaseRecord, now base.Instant) {
	for _, rec := range leases {
		if e := l.update(rec, now); e != nil && e.ending {
			l.revokeLater(e, now) // finish the revoke now: the node that started it may have failed
		}
	}
}

// Put adds or updates a lease. It ignores records that are outdated or unchanged.
func (l *Lessor) Put(rec *kvpb.LeaseRecord, now base.Instant) { l.update(rec, now) }

// update adds or updates a lease. It returns the lease if it was added, and nil otherwise.
func (l *Lessor) update(rec *kvpb.LeaseRecord, now base.Instant) *lease {
	e := l.leases[rec.Id]
	if e != nil && e.grantNumber > rec.GrantedRevision {
		return nil
	}
	if e != nil && e.grantNumber < rec.GrantedRevision {
		l.remove(e)
		e = nil
	}
	isNew := e == nil
	if isNew {
		e = &lease{id: rec.Id, grantNumber: rec.GrantedRevision, ttl: rec.Ttl, state: alive}
		l.leases[e.id] = e
		l.extend(e, now)
		l.restoreExpiry(e, rec.Expiry, now)
		e.sortKey = int64(e.deadline)
		l.alive.push(e)
	}
	if rec.Ending && !e.ending {
		e.ending = true
		if e.state == alive {
			l.revokeLater(e, now.Add(RemoteRevokeTimeout))
		}
	}
	if isNew {
		return e
	}
	return nil
}

// Remove removes a revoked lease.
func (l *Lessor) Remove(id, granted int64) {
	if e := l.leases[id]; e != nil && e.grantNumber <= granted {
		l.remove(e)
	}
}

// Retain removes the leases that are no longer anchored in the range after a split.
func (l *Lessor) Retain(anchoredHere func(id int64) bool) {
	for id, e := range l.leases {
		if !anchoredHere(id) {
			l.remove(e)
		}
	}
}

// KeepAlive renews a lease and returns its TTL in seconds. 0 means that the lease has expired: either its revoke is
// pending (ending), or it does not exist. Call KeepAlive only while the leader lease holds.
// Acknowledge the renewal only if HasExpiry then returns false.
func (l *Lessor) KeepAlive(id int64, now base.Instant) (ttl int64, ending bool) {
	e := l.leases[id]
	switch {
	case e == nil:
		return 0, false
	case e.state != alive:
		return 0, true
	case e.deadline <= l.elapsedAt(now):
		// The client will now wait for the lease to end. So revoke the lease even if the next Step decides that the
		// time since the last Step does not count.
		l.expire(e)
		return 0, true
	}
	assert.Debug(!e.ending, "a lease is renewed after its revoke has started")
	l.extend(e, now) // its queue position is updated at the next check
	l.onRenewed(e)
	return e.ttl, false
}

// Remaining returns the remaining time of a lease, or 0 if it has expired but is not revoked yet. It returns false if
// the lease does not exist. Call it only while the leader lease holds.
func (l *Lessor) Remaining(id int64, now base.Instant) (time.Duration, bool) {
	e := l.leases[id]
	if e == nil {
		return 0, false
	}
	if e.state != alive {
		return 0, true
	}
	return max(0, e.deadline-l.elapsedAt(now)), true
}

// Failed reports that a revoke failed, or has an unknown outcome. It will be repeated.
func (l *Lessor) Failed(r Revoke, now base.Instant) {
	if e := l.leases[r.ID]; e != nil && e.grantNumber == r.Granted && e.state == revoking {
		l.revokeLater(e, now.Add(LeaseRevokeRetry))
	}
}

// Step returns the leases to revoke now, and the time of the next call. Also call it right after Remove and Failed,
// because other leases may be waiting for the number of pending revokes to fall. validUntil is the end of the leader
// lease, or 0 while the range refuses keep-alives.
func (l *Lessor) Step(now, validUntil base.Instant) (revokes []Revoke, wake base.Instant) {
	l.advance(now, now < validUntil)
	if len(l.leases) == 0 {
		return nil, base.Never
	}
	if !l.leaderLeaseHeld {
		return nil, now.Add(LessorInterval)
	}
	for len(l.timers) > 0 && l.timers[0].sortKey <= int64(now) {
		l.expire(l.timers[0])
	}
	assert.Debug(len(l.alive)+len(l.timers) <= len(l.leases), "a lease is in two queues, or was removed from none")
	assert.Debug(l.revoking <= len(l.timers), "a pending revoke has no timeout")
	wake = now.Add(LessorInterval)
	for checked := 0; l.revoking < LeaseRevokesAtOnce; {
		e := l.nextDue()
		if e == nil {
			if len(l.alive) == 0 || l.alive[0].sortKey > int64(l.elapsed) {
				break
			}
			checked++
			if checked > maxChecksPerStep {
				return revokes, now
			}
			l.expireOrRequeue(l.alive[0])
			continue
		}
		e.state, e.sortKey = revoking, int64(now.Add(RevokeTimeout))
		l.timers.push(e)
		l.revoking++
		revokes = append(revokes, Revoke{e.id, e.grantNumber})
	}
	return revokes, l.nextWake(now, wake)
}

func (l *Lessor) nextWake(now, wake base.Instant) base.Instant {
	if len(l.alive) > 0 && l.revoking < LeaseRevokesAtOnce {
		wake = min(wake, now.Add(max(MinStepInterval, time.Duration(l.alive[0].sortKey)-l.elapsed)))
	}
	if len(l.timers) > 0 {
		wake = min(wake, base.Instant(l.timers[0].sortKey))
	}
	return wake
}

// advance counts the time since the last step, if the leader lease held throughout.
func (l *Lessor) advance(now base.Instant, valid bool) {
	if l.leaderLeaseHeld && valid {
		l.elapsed = l.elapsedAt(now)
	}
	l.lastStep, l.leaderLeaseHeld = max(l.lastStep, now), valid
}

// elapsedAt returns the counted time at an instant. The result is provisional: the next Step discards the time since
// the last Step if the leader lease has lapsed.
func (l *Lessor) elapsedAt(now base.Instant) time.Duration {
	gap := max(0, now.Sub(l.lastStep))
	if gap > MaxStepGap {
		return l.elapsed
	}
	return l.elapsed + gap
}

func (l *Lessor) extend(e *lease, now base.Instant) {
	elapsed, ttl := l.elapsedAt(now), time.Duration(e.ttl)*time.Second
	if elapsed > math.MaxInt64-ttl {
		elapsed = math.MaxInt64 - ttl // avoid an overflow with a TTL of centuries
	}
	e.deadline = elapsed + ttl
}

// expireOrRequeue handles a lease whose time to be checked has come: it has expired, or was renewed in the meantime.
func (l *Lessor) expireOrRequeue(e *lease) {
	assert.Debug(e.state == alive, "a lease that is not alive is in the queue of live leases")
	if e.deadline > l.elapsed {
		e.sortKey = int64(e.deadline)
		l.alive.fix(e)
		return
	}
	l.expire(e)
}

// expire queues a lease for its revoke.
func (l *Lessor) expire(e *lease) {
	l.dequeue(e)
	e.state = due
	l.due = append(l.due, e)
}

// revokeLater queues a lease for its revoke at a later time.
func (l *Lessor) revokeLater(e *lease, until base.Instant) {
	l.dequeue(e)
	e.state, e.sortKey = waiting, int64(until)
	l.timers.push(e)
}

func (l *Lessor) nextDue() *lease {
	for len(l.due) > 0 {
		e := l.due[0]
		l.due[0] = nil
		l.due = l.due[1:]
		if e.state == due {
			return e
		}
	}
	l.due = nil
	return nil
}

func (l *Lessor) remove(e *lease) {
	assert.Debug(l.leases[e.id] == e, "a lease is removed twice")
	l.dequeue(e)
	e.state = removed
	delete(l.leases, e.id)
}

// dequeue removes a lease from its queue.
func (l *Lessor) dequeue(e *lease) {
	switch e.state {
	case alive:
		l.alive.remove(e)
	case revoking:
		assert.Debug(l.revoking > 0, "a revoke ends that was not counted")
		l.revoking--
		l.timers.remove(e)
	case waiting:
		l.timers.remove(e)
	}
}
