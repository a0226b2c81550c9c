package memory

import (
	"context"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/internal/assert"
)

// pool is a part of a Budget. The parts are separate so that no kind of response can make all others wait.
type pool int

// A Hold returns its room in this order.
const (
	// reservePool is taken only without waiting, when mainPool is full. So it is free again when the first stalled
	// clients have been disconnected, however many responses still wait.
	reservePool pool = iota
	// mainPool is for the responses to this node's clients.
	mainPool
	// asidePool is for responses that exist, and may stay for long: see Hold.SetAside.
	asidePool
	// peersPool is for the responses to other nodes. A node holds room in its mainPool while it waits for such a
	// response. With a single pool, two nodes could wait for each other.
	peersPool
	numPools
)

// Budget is the memory of a node for responses, from the first key that is read until the last byte is sent, and for
// requests (see Intake). A share of it is called room. A Budget is safe for concurrent use.
type Budget struct {
	requests       *Intake
	limit          Limit
	pools          [numPools]*semaphore.Weighted
	held           atomic.Int64
	waits, refused atomic.Uint64
}

// Stats describes a Budget. Sizes are in bytes.
type Stats struct {
	Limit, MaxResponse, Held int64
	Waits, Refused           uint64
	Requests                 IntakeStats
}

// Hold is the room that one owner has taken from a Budget. It is not safe for concurrent use.
type Hold struct {
	budget *Budget
	source pool
	taken  [numPools]int64
}

// NewBudget returns the budget of a node with the given memory.
func NewBudget(limit Limit) *Budget {
	b, size := &Budget{requests: newIntake(limit), limit: limit}, limit.ResponseBytes()
	for p, bytes := range [...]int64{reservePool: size / 8, mainPool: size, asidePool: size / 2, peersPool: size / 2} {
		b.pools[p] = semaphore.NewWeighted(bytes)
	}
	return b
}

// MaxResponse returns the most room that one response may take.
func (b *Budget) MaxResponse() int64 { return b.limit.ResponseBytes() / 2 }

// Stats returns the current numbers.
func (b *Budget) Stats() Stats {
	return Stats{int64(b.limit), b.MaxResponse(), b.held.Load(), b.waits.Load(), b.refused.Load(), b.requests.stats()}
}

// Requests returns the part of the budget that is for requests.
func (b *Budget) Requests() *Intake { return b.requests }

// CountRefusal counts a client's request that has failed with ErrTooLarge.
func (b *Budget) CountRefusal() { b.refused.Add(1) }

// NewHold returns an empty Hold for responses to clients.
func (b *Budget) NewHold() Hold { return Hold{budget: b, source: mainPool} }

// Bytes returns the room that is held.
func (h *Hold) Bytes() (sum int64) {
	for _, n := range h.taken {
		sum += n
	}
	return sum
}

// TryGrow makes the Hold at least n bytes large if that needs no wait, and reports whether it did.
func (h *Hold) TryGrow(n int64) bool {
	more := n - h.Bytes()
	return more <= 0 || h.tryTake(h.source, more) || h.source == mainPool && h.tryTake(reservePool, more)
}

// Await frees all room, so that no two owners wait for each other, and then waits in line for n bytes. n must not
// exceed MaxResponse.
func (h *Hold) Await(ctx context.Context, n int64) error {
	assert.Debug(n <= h.budget.MaxResponse(), "a response waits for more room than it may take")
	h.Shrink(0)
	if h.tryTake(h.source, n) {
		return nil
	}
	h.budget.waits.Add(1)
	if h.budget.pools[h.source].Acquire(ctx, n) != nil {
		return context.Cause(ctx)
	}
	h.record(h.source, n)
	return nil
}

// Shrink frees room until at most n bytes are held.
func (h *Hold) Shrink(n int64) {
	for p, excess := pool(0), h.Bytes()-n; excess > 0; p++ {
		if freed := min(excess, h.taken[p]); freed > 0 {
			h.budget.pools[p].Release(freed)
			h.record(p, -freed)
			excess -= freed
		}
	}
}

// SetAside replaces the room by n bytes for which no other response waits, and reports whether these were available.
func (h *Hold) SetAside(n int64) bool {
	if more := n - h.taken[asidePool]; more > 0 && !h.tryTake(asidePool, more) {
		return false
	}
	h.Shrink(n)
	return true
}

// MoveTo passes all room to another Hold of the same Budget.
func (h *Hold) MoveTo(other *Hold) {
	assert.Debug(other != h, "a hold is moved to itself, which would leak its room")
	for p, n := range h.taken {
		other.taken[p] += n
	}
	clear(h.taken[:])
}

func (h *Hold) tryTake(p pool, n int64) bool {
	if !h.budget.pools[p].TryAcquire(n) {
		return false
	}
	h.record(p, n)
	return true
}

func (h *Hold) record(p pool, n int64) {
	h.taken[p] += n
	h.budget.held.Add(n)
	assert.Debug(h.taken[p] >= 0 && h.budget.held.Load() >= 0, "more room is freed than was taken")
}
