package postgres

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/bench/load"
)

const (
	measuringPause = 10 * time.Millisecond  // between the inserts of a writer during a measurement
	idlePause      = 100 * time.Millisecond // at other times
	writeTimeout   = time.Second            // for connecting and inserting
)

// writers are the clients of a database. Each server has one, which keeps its session, and tries to insert whether or
// not the server is the primary. So a server that hangs delays only its own writer.
type writers struct {
	lastID             atomic.Int64
	measuring, stopped atomic.Bool

	mu   sync.Mutex
	acks []ack // ordered by time
}

// ack is an acknowledged write.
type ack struct {
	id      int64
	server  int
	at      time.Time
	missing bool
}

func (w *writers) run(ctx context.Context, db *database, server int) {
	var conn *pgx.Conn
	for !w.stopped.Load() && load.Sleep(ctx, w.pause()) == nil {
		attempt, cancel := context.WithTimeout(ctx, writeTimeout)
		if conn == nil || conn.IsClosed() {
			conn, _ = db.connect(attempt, server) // failures are expected
		}
		if conn != nil {
			w.insert(attempt, conn, server)
		}
		cancel()
	}
}

// pause returns the time until a writer's next attempt. In a long gap it is 1 % of the gap so far, which saves CPU.
func (w *writers) pause() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.measuring.Load() || len(w.acks) == 0 {
		return idlePause
	}
	return max(measuringPause, time.Since(w.acks[len(w.acks)-1].at)/100)
}

func (w *writers) insert(ctx context.Context, conn *pgx.Conn, server int) {
	id := w.lastID.Add(1)
	if _, err := conn.Exec(ctx, fmt.Sprintf("INSERT INTO writes VALUES (%d)", id)); err != nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.acks = append(w.acks, ack{id: id, server: server, at: time.Now()})
}

// await waits for n more acknowledged writes.
func (w *writers) await(ctx context.Context, n int) error {
	count := func() int {
		w.mu.Lock()
		defer w.mu.Unlock()
		return len(w.acks)
	}
	before := count()
	return load.Poll(ctx, idlePause, waitTimeout, func(context.Context) error {
		if got := count() - before; got < n {
			return fmt.Errorf("%d writes were acknowledged, want %d", got, n)
		}
		return nil
	})
}

// primary returns the server of the latest acknowledged write, which must exist.
func (w *writers) primary() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.acks[len(w.acks)-1].server
}

// longestGapSince returns the longest time between two acknowledged writes, of which the second came after start.
func (w *writers) longestGapSince(start time.Time) (longest time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := len(w.acks) - 1; i > 0 && w.acks[i].at.After(start); i-- {
		longest = max(longest, w.acks[i].at.Sub(w.acks[i-1].at))
	}
	return longest
}

// markMissing counts the writes that were acknowledged before queriedAt, but are not stored. It counts each only once.
func (w *writers) markMissing(stored []int64, queriedAt time.Time) (n int) {
	slices.Sort(stored)
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, write := range w.acks {
		if _, found := slices.BinarySearch(stored, write.id); !found && !write.missing && write.at.Before(queriedAt) {
			w.acks[i].missing = true
			n++
		}
	}
	return n
}
