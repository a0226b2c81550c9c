package memory

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
)

// ErrBusy refuses a request for which there is no room at the moment. The request had no effect.
var ErrBusy = errors.New("no memory for the request at the moment")

// Intake is the memory of a node for requests, from before their first byte is read until they are answered. It is safe
// for concurrent use.
//
// A large request passes three pools: it waits unread, it is received, and it runs. It keeps its room in one pool until
// it has room in the next one, so no two requests wait for each other. A medium request arrives without the node's
// consent, so it has no separate stage for waiting. The two sizes share no line, and so a crowd of large requests does
// not delay medium ones. Requests of at most SmallRequestBytes are only counted: see Sender.BeginCall.
type Intake struct {
	unread    *requestPool // large requests that wait, each with a full window
	receiving *requestPool // large requests that are being read, or wait to run
	arriving  *requestPool // medium requests that are being read, or wait to run
	slow      *requestPool // requests whose senders are slow; nothing waits for this pool
	running   bySize
	forwarded bySize // writes of other nodes; separate, because two nodes could otherwise wait for each other
	calls     callLimit

	isPaused       func() bool // see PauseWhile
	waits, refused atomic.Uint64
}

// IntakeStats describes an Intake.
type IntakeStats struct {
	Held           int64 // in bytes
	Waits, Refused uint64
}

// Sender is the share of an Intake that one connection may use, so that it cannot keep the others out. It is safe for
// concurrent use.
type Sender struct {
	intake            *Intake
	unread, receiving *requestPool
	calls             callLimit
}

// Request is the room of one request. It is safe for concurrent use.
type Request struct {
	intake *Intake

	mu       sync.Mutex
	ofNode   share
	ofSender share
}

// requestPool is a part of an Intake. A request that is larger than the pool takes all of it.
type requestPool struct {
	room    *semaphore.Weighted
	size    int64
	held    atomic.Int64
	waiting atomic.Int64
}

// bySize is a pair of pools for the same purpose.
type bySize struct{ medium, large *requestPool }

// share is room in a pool. The zero share is empty.
type share struct {
	pool  *requestPool
	bytes int64
}

func newIntake(limit Limit) *Intake {
	part := func(fraction int64) *requestPool { return newRequestPool(limit.orDefault() / fraction) }
	return &Intake{
		isPaused:  func() bool { return false },
		unread:    part(unreadFraction),
		receiving: part(receivingFraction),
		arriving:  part(receivingFraction),
		slow:      part(2 * receivingFraction),
		running:   bySize{medium: part(runningFraction), large: part(runningFraction)},
		forwarded: bySize{medium: part(runningFraction / 2), large: part(runningFraction / 2)},
		calls:     callLimit{max: int64(limit.orDefault() / limitPerCall)},
	}
}

// PauseWhile keeps large requests from running while the store cannot keep up with them. It would otherwise block all
// writes, including those of small requests and of the check of the disk. Call it before the Intake is used.
func (in *Intake) PauseWhile(storeLags func() bool) { in.isPaused = storeLags }

// Pauses reports whether a request of the given size must not start at the moment, even if it has room to run.
func (in *Intake) Pauses(bytes int) bool { return bytes > RequestWindowBytes && in.isPaused() }

// NewSender returns the share of a new connection.
func (in *Intake) NewSender() *Sender {
	return &Sender{
		intake:    in,
		unread:    newRequestPool(in.unread.size / 4 * 3),
		receiving: newRequestPool(in.receiving.size / 4),
		calls:     callLimit{max: in.calls.max / 4 * 3},
	}
}

// AdmitForwarded takes room for a write of another node, or fails with ErrBusy. It never waits, because the write
// shares its stream with all other requests of that node. The caller releases the Request.
func (in *Intake) AdmitForwarded(bytes int) (*Request, error) {
	if in.Pauses(bytes) {
		return nil, ErrBusy
	}
	room, ok := in.forwarded.of(bytes).try(bytes)
	if !ok {
		return nil, ErrBusy
	}
	return &Request{intake: in, ofNode: room}, nil
}

// Admit returns when a request of the given size may be read. It fails with ErrBusy if too many requests wait already,
// and with the cause of ctx if that ends first. The caller releases the Request.
func (s *Sender) Admit(ctx context.Context, bytes int) (*Request, error) {
	in := s.intake
	if bytes <= RequestWindowBytes {
		room, ok := in.arriving.try(bytes)
		if !ok {
			return nil, ErrBusy
		}
		return &Request{intake: in, ofNode: room}, nil
	}
	for _, pool := range [...]*requestPool{s.unread, in.unread} {
		window, ok := pool.try(RequestWindowBytes)
		if !ok {
			return nil, ErrBusy
		}
		defer window.release()
	}
	ofSender, err := in.await(ctx, s.receiving, bytes)
	if err != nil {
		return nil, err
	}
	ofNode, err := in.await(ctx, in.receiving, bytes)
	if err != nil {
		ofSender.release()
		return nil, err
	}
	return &Request{intake: in, ofNode: ofNode, ofSender: ofSender}, nil
}

// MakeWay moves a request whose sender is slow to where it delays no other request. It reports false if other requests
// need its room and it cannot be moved. The caller must then refuse the request.
func (r *Request) MakeWay() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	in, from := r.intake, r.ofNode.pool
	if from != in.arriving && (from != in.receiving || from.waiting.Load() == 0) {
		return true
	}
	room, ok := in.slow.try(int(r.ofNode.bytes))
	if ok {
		r.ofNode.release()
		r.ofNode = room
	}
	return ok
}

// Run returns when the request may be decoded and executed, or when ctx ends. bytes is its size after decompression.
func (r *Request) Run(ctx context.Context, bytes int) error {
	room, err := r.intake.await(ctx, r.intake.running.of(bytes), bytes)
	if err == nil {
		r.replace(room)
	}
	return err
}

// Grow adds room to a request that runs, or fails with ErrBusy. It never waits.
func (r *Request) Grow(bytes int) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	pool := r.ofNode.pool
	more, ok := pool.try(min(bytes, int(pool.size-r.ofNode.bytes)))
	if !ok {
		return ErrBusy
	}
	r.ofNode.bytes += more.bytes
	return nil
}

// Release frees all room. It may be called repeatedly, and on a nil Request.
func (r *Request) Release() {
	if r != nil {
		r.replace(share{})
	}
}

// CountRefusal counts a client's request that was refused for lack of room.
func (in *Intake) CountRefusal() { in.refused.Add(1) }

func (r *Request) replace(room share) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ofNode.release()
	r.ofSender.release()
	r.ofNode, r.ofSender = room, share{}
}

func (in *Intake) await(ctx context.Context, p *requestPool, bytes int) (share, error) {
	room, ok := p.try(bytes)
	if ok {
		return room, nil
	}
	in.waits.Add(1)
	p.waiting.Add(1)
	defer p.waiting.Add(-1)
	room = share{p, min(int64(bytes), p.size)}
	if p.room.Acquire(ctx, room.bytes) != nil {
		return share{}, context.Cause(ctx)
	}
	p.held.Add(room.bytes)
	return room, nil
}

func (in *Intake) stats() IntakeStats {
	stats := IntakeStats{Waits: in.waits.Load(), Refused: in.refused.Load()}
	for _, p := range [...]*requestPool{
		in.unread, in.receiving, in.arriving, in.slow,
		in.running.medium, in.running.large, in.forwarded.medium, in.forwarded.large,
	} {
		stats.Held += p.held.Load()
	}
	return stats
}

func (b bySize) of(bytes int) *requestPool {
	if bytes <= RequestWindowBytes {
		return b.medium
	}
	return b.large
}

func newRequestPool(size int64) *requestPool {
	return &requestPool{room: semaphore.NewWeighted(size), size: size}
}

// try takes room if that needs no wait. Taking nothing always succeeds.
func (p *requestPool) try(bytes int) (share, bool) {
	room := share{p, min(int64(bytes), p.size)}
	if room.bytes > 0 && !p.room.TryAcquire(room.bytes) {
		return share{}, false
	}
	p.held.Add(room.bytes)
	return room, true
}

func (s share) release() {
	if s.bytes > 0 {
		s.pool.held.Add(-s.bytes)
		s.pool.room.Release(s.bytes)
	}
}
