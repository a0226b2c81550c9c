package server

import (
	"context"
	"log/slog"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/internal/memory"
)

// This file limits the memory of responses that clients have not read yet. gRPC queues a response of any size for each
// stream, and net/http holds one for each connection. So each connection, and the node as a whole, has a budget of
// bytes for unread responses, which is called its room. A large response takes room from both budgets, and frees it
// when it has been written to the socket. responses.go applies that to calls.
//
// All connections share the room of the node, so a few clients could make the others wait. Three rules prevent that.
// Each connection may use connAllowanceBytes without taking room from the node. A client that reads slowly but steadily
// is moved to a separate part of the budget, while that has room. A client that has stopped reading is disconnected.

// backlog tracks the unread responses in the node's memory.Budget. It is safe for concurrent use.
type backlog struct {
	memory   *memory.Budget
	logger   *slog.Logger
	stopping context.Context // ends all waits, and closes the streams of batches
	stop     context.CancelFunc

	mu       sync.Mutex
	holders  map[*connBudget]struct{} // the connections with unread > 0
	waiting  int                      // responses that wait for room
	checking bool                     // a call of makeRoom is scheduled
}

// connBudget is one connection's budget for requests and unread responses.
type connBudget struct {
	backlog *backlog
	socket  net.Conn
	room    *semaphore.Weighted
	batches *semaphore.Weighted // a separate budget for batched requests; see batch.ConnectionBytes
	sender  *memory.Sender
	isHTTP  bool

	// Guarded by backlog.mu.
	unread       claim       // the sum over all unread responses
	charged      memory.Hold // the room taken from the node. Invariant: charged.Bytes() <= unread.bytes
	unreadSince  time.Time   // when the client last had nothing to read
	lastProgress time.Time   // when the client last read a chunk, or had nothing to read
	closed       bool
}

// claim is an amount of room.
type claim struct {
	bytes  int64 // in the budget of the node
	weight int64 // in the budget of the connection, where a response counts at most responseWeightMax
}

func newBacklog(budget *memory.Budget, logger *slog.Logger) *backlog {
	b := &backlog{
		memory:  budget,
		logger:  logger,
		holders: make(map[*connBudget]struct{}),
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
		sender:  b.memory.Requests().NewSender(),
		isHTTP:  http,
		charged: b.memory.NewHold(),
	}
}

// copies returns the room that a response takes for each of its bytes.
func (r *connBudget) copies() int64 {
	if r.isHTTP {
		return httpResponseCopies
	}
	return 1
}

// claimFor returns the room that a message of the given size needs.
func (r *connBudget) claimFor(size int) claim {
	if size <= smallResponseBytes {
		return claim{}
	}
	bytes := min(int64(size)*r.copies(), r.backlog.memory.MaxResponse())
	return claim{bytes: bytes, weight: min(bytes, responseWeightMax)}
}

// tryAdd adds a response to the unread ones if that needs no wait, and reports whether it did. The caller has taken
// c.weight from the connection's room. The node's room comes from hold, which grows if necessary.
func (r *connBudget) tryAdd(c claim, hold *memory.Hold) bool {
	assert.Debug(c.bytes > 0 && c.weight > 0, "a response takes no room")
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	switch {
	case r.unread.bytes-r.charged.Bytes()+c.bytes <= connAllowanceBytes:
		hold.Shrink(0)
	case hold.TryGrow(c.bytes):
		hold.Shrink(c.bytes)
		hold.MoveTo(&r.charged)
	default:
		return false
	}
	if r.unread.bytes == 0 {
		r.unreadSince = time.Now()
		r.lastProgress = r.unreadSince
		r.backlog.holders[r] = struct{}{}
	}
	r.unread.bytes += c.bytes
	r.unread.weight += c.weight
	if r.closed {
		r.releaseLocked(c)
	}
	r.checkInvariants()
	return true
}

// acquire waits for c.weight of the connection's room, and then until hold, which must be empty, has c.bytes. It
// returns base.ErrStopped when the server stops.
func (r *connBudget) acquire(ctx context.Context, c claim, hold *memory.Hold) error {
	assert.Debug(hold.Bytes() == 0, "a call holds memory while it waits for more, which can deadlock")
	assert.Debug(c.weight <= responseWeightMax, "one response waits for more than its share of a connection's room")
	b := r.backlog
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(b.stopping, func() { cancel(base.ErrStopped) })()
	if r.room.Acquire(ctx, c.weight) != nil {
		return context.Cause(ctx)
	}
	b.addWaiting(1)
	defer b.addWaiting(-1)
	err := hold.Await(ctx, c.bytes)
	if err != nil {
		r.room.Release(c.weight)
	}
	return err
}

// release frees the room of a response that was added.
func (r *connBudget) release(c claim) {
	r.backlog.mu.Lock()
	defer r.backlog.mu.Unlock()
	r.releaseLocked(c)
}

func (r *connBudget) releaseLocked(c claim) {
	r.room.Release(r.unread.take(c).weight)
	r.charged.Shrink(r.unread.bytes)
	if r.unread.bytes == 0 {
		delete(r.backlog.holders, r)
	}
	r.checkInvariants()
}

// checkInvariants asserts that the room of a connection agrees with its unread responses. backlog.mu is held.
func (r *connBudget) checkInvariants() {
	_, isHolder := r.backlog.holders[r]
	assert.Debug(isHolder == (r.unread.bytes > 0), "the holders of room are not the connections with unread responses")
	assert.Debug(r.charged.Bytes() <= r.unread.bytes, "a connection holds more memory than its unread responses")
	assert.Debug(r.unread.weight <= connBacklogBytes, "the unread responses of a connection exceed its room")
	assert.Debug(!r.closed || r.unread.bytes == 0, "a closed connection holds room")
}

// take subtracts as much of want as c has, and returns that part.
func (c *claim) take(want claim) claim {
	part := claim{bytes: min(c.bytes, want.bytes), weight: min(c.weight, want.weight)}
	c.bytes -= part.bytes
	c.weight -= part.weight
	return part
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
	b.waiting += n
	assert.Debug(b.waiting >= 0, "the number of responses that wait for room is negative")
	if b.waiting > 0 && !b.checking {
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
			if r.unread.bytes > connAllowanceBytes || r.charged.Bytes() > 0 {
				stalled, bytes = append(stalled, r), bytes+r.unread.bytes
			}
		case r.lastProgress.Sub(r.unreadSince) >= slowReadTime:
			r.charged.SetAside(r.charged.Bytes())
		}
	}
	b.checking = false
	b.mu.Unlock()
	if bytes >= b.memory.MaxResponse() {
		b.logger.Warn("closing connections whose clients do not read their responses",
			"connections", len(stalled), "bytes", bytes, "example", stalled[0].socket.RemoteAddr().String())
		for _, r := range stalled {
			_ = r.socket.Close() // its server notices, and frees the room
		}
	}
	b.addWaiting(0) // schedules the next check if responses still wait
}
