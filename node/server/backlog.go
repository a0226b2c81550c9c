package server

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/batch"
)

// This file limits the memory of responses that clients have not read yet. gRPC queues a response of any size for each
// stream, and net/http holds one for each connection. So each connection, and the node as a whole, has a budget of
// bytes for unread responses, which is called its room. A large response takes room from both budgets, and frees it
// when it has been written to the socket. responses.go applies that to calls.
//
// All connections share the room of the node, so a few clients could make the others wait. Three rules prevent that.
// Each connection may use connAllowanceBytes without taking room from the node. A client that reads slowly but steadily
// counts only against its own connection. A client that has stopped reading is disconnected.

// backlog is the node's budget for unread responses. It is safe for concurrent use.
type backlog struct {
	room     *semaphore.Weighted
	reserve  *semaphore.Weighted // extra room that is taken only without waiting; see reserveBacklogBytes
	retained *semaphore.Weighted // for responses that wait for room, and cannot be computed again
	logger   *slog.Logger
	stopping context.Context // ends all waits, and closes the streams of batches
	stop     context.CancelFunc

	mu       sync.Mutex
	holders  map[*connBudget]struct{} // the connections with unread > 0
	waiting  int                      // responses that wait for room
	checking bool                     // a call of makeRoom is scheduled
}

// connBudget is one connection's budget for unread responses.
type connBudget struct {
	backlog *backlog
	socket  net.Conn
	room    *semaphore.Weighted
	batches *semaphore.Weighted // a separate budget for batched requests; see batch.ConnectionBytes
	isHTTP  bool

	// Guarded by backlog.mu.
	unread       int64     // bytes taken from the connection's room
	charged      int64     // bytes taken from the node's room and reserve
	borrowed     int64     // bytes taken from the reserve. Invariant: borrowed <= charged <= unread
	unreadSince  time.Time // when the client last had nothing to read
	lastProgress time.Time // when the client last read a chunk, or had nothing to read
	closed       bool
}

func newBacklog(logger *slog.Logger) *backlog {
	b := &backlog{
		room:     semaphore.NewWeighted(nodeBacklogBytes),
		reserve:  semaphore.NewWeighted(reserveBacklogBytes),
		retained: semaphore.NewWeighted(nodeBacklogBytes),
		logger:   logger,
		holders:  make(map[*connBudget]struct{}),
	}
	b.stopping, b.stop = context.WithCancel(context.Background())
	return b
}

func (b *backlog) newConnBudget(socket net.Conn, http bool) *connBudget {
	return &connBudget{
		backlog: b,
		socket:  socket,
		room:    semaphore.NewWeighted(connBacklogBytes),
		batches: semaphore.NewWeighted(batch.ConnectionBytes),
		isHTTP:  http,
	}
}

// weight returns the room that a message of the given size needs.
func (r *connBudget) weight(size int) int64 {
	if size <= smallResponseBytes {
		return 0
	}
	if r.isHTTP {
		size *= httpResponseCopies
	}
	return int64(min(size, responseWeightMax))
}

// tryAcquire takes room if that needs no wait, and reports whether it did.
func (r *connBudget) tryAcquire(n int64) bool {
	if !r.room.TryAcquire(n) {
		return false
	}
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	switch {
	case r.unread-r.charged+n <= connAllowanceBytes:
		r.holdLocked(n, 0 /* charged */)
	case r.backlog.room.TryAcquire(n):
		r.holdLocked(n, n)
	case r.backlog.reserve.TryAcquire(n):
		r.borrowed += n
		r.holdLocked(n, n)
	default:
		r.room.Release(n)
		return false
	}
	return true
}

// acquire waits for room. It returns base.ErrStopped when the server stops.
func (r *connBudget) acquire(ctx context.Context, n int64) error {
	b := r.backlog
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(b.stopping, func() { cancel(base.ErrStopped) })()
	if r.room.Acquire(ctx, n) != nil {
		return context.Cause(ctx)
	}
	b.addWaiting(1)
	defer b.addWaiting(-1)
	if b.room.Acquire(ctx, n) != nil {
		r.room.Release(n)
		return context.Cause(ctx)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	r.holdLocked(n, n)
	return nil
}

// holdLocked records that a response has taken room: n from the connection's budget, and charged from the node's.
func (r *connBudget) holdLocked(n, charged int64) {
	if r.unread == 0 {
		r.unreadSince = time.Now()
		r.lastProgress = r.unreadSince
		r.backlog.holders[r] = struct{}{}
	}
	r.charged += charged
	if r.unread += n; r.closed {
		r.releaseLocked(n)
	}
}

// release frees up to n bytes of room.
func (r *connBudget) release(n int64) {
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	r.releaseLocked(n)
}

func (r *connBudget) releaseLocked(n int64) {
	n = min(n, r.unread)
	if r.unread -= n; r.unread == 0 {
		delete(r.backlog.holders, r)
	}
	r.room.Release(n)
	r.limitChargeLocked(r.unread)
}

// limitChargeLocked returns room to the node's budget, until the connection holds at most limit bytes of that budget.
func (r *connBudget) limitChargeLocked(limit int64) {
	if excess := r.charged - limit; excess > 0 {
		repaid := min(excess, r.borrowed)
		r.backlog.reserve.Release(repaid)
		r.backlog.room.Release(excess - repaid)
		r.charged, r.borrowed = limit, r.borrowed-repaid
	}
}

// recordProgress records that a chunk was written to the socket.
func (r *connBudget) recordProgress() {
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	r.lastProgress = time.Now()
}

// close frees all room. gRPC does not free the queued messages of a closed connection.
func (r *connBudget) close() {
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	r.closed = true
	r.releaseLocked(r.unread)
}

// addWaiting adjusts the number of waiting responses, and schedules makeRoom if there are any.
func (b *backlog) addWaiting(n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.waiting += n; b.waiting > 0 && !b.checking {
		b.checking = true
		time.AfterFunc(stallCheckInterval, b.makeRoom)
	}
}

// makeRoom runs while responses wait for room in the node's budget. It takes that room back from clients that read
// slowly, and closes the connections of those that have stopped reading, if together they hold at least half of the
// node's room.
func (b *backlog) makeRoom() {
	var stalled []*connBudget
	var bytes int64
	b.mu.Lock()
	for r := range b.holders {
		switch {
		case b.waiting == 0:
		case time.Since(r.lastProgress) >= stallTimeout:
			if r.unread > connAllowanceBytes || r.charged > 0 {
				stalled, bytes = append(stalled, r), bytes+r.unread
			}
		case r.lastProgress.Sub(r.unreadSince) >= slowReadTime:
			r.limitChargeLocked(0)
		}
	}
	b.checking = false
	b.mu.Unlock()
	if bytes >= nodeBacklogBytes/2 {
		b.logger.Warn("closing connections whose clients do not read their responses",
			"connections", len(stalled), "bytes", bytes, "example", stalled[0].socket.RemoteAddr().String())
		for _, r := range stalled {
			_ = r.socket.Close() // its server notices, and frees the room
		}
	}
	b.addWaiting(0) // schedules the next check if responses still wait
}
