package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
)

const (
	measuringPause = 10 * time.Millisecond  // between the inserts of a writer during a measurement
	idlePause      = 100 * time.Millisecond // at other times
	writeTimeout   = time.Second            // for connecting and inserting; it delays only the writer of the server that hangs

	writesBefore = 20  // acknowledged writes before a fault: the writers have left their idle pause
	writesAfter  = 100 // acknowledged writes that end a measurement: more than a failing primary completes
)

// load is the client of a cluster. It has a writer for each server, which keeps its session and tries to insert whether or not the server is the primary.
type load struct {
	cancel    context.CancelFunc
	wg        sync.WaitGroup
	lastID    atomic.Int64
	measuring atomic.Bool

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

func startLoad(ctx context.Context, c *cluster) *load {
	l := &load{}
	ctx, l.cancel = context.WithCancel(ctx)
	for i := range servers {
		l.wg.Go(func() { l.write(ctx, c, i) })
	}
	return l
}

func (l *load) stop() {
	l.cancel()
	l.wg.Wait()
}

// measure switches between the rate of a measurement and the idle rate.
func (l *load) measure(on bool) { l.measuring.Store(on) }

// await waits for n more acknowledged writes.
func (l *load) await(ctx context.Context, n int) error {
	count := func() int {
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.acks)
	}
	for start, first := time.Now(), count(); count()-first < n; {
		if time.Since(start) > patience {
			return fmt.Errorf("%d writes were acknowledged in %s, want %d", count()-first, patience, n)
		}
		if err := sleep(ctx, idlePause); err != nil {
			return err
		}
	}
	return nil
}

// primary returns the server of the latest acknowledged write. Call await first.
func (l *load) primary() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.acks[len(l.acks)-1].server
}

// longestGap returns the longest time between two acknowledged writes, of which the second came after a time.
func (l *load) longestGap(after time.Time) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := len(l.acks) - 1; i > 0 && l.acks[i].at.After(after); i-- {
		longest = max(longest, l.acks[i].at.Sub(l.acks[i-1].at))
	}
	return longest
}

// markMissing counts the writes that were acknowledged before a time and are not stored. It counts each write only once.
func (l *load) markMissing(stored []int64, before time.Time) (n int) {
	slices.Sort(stored)
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, a := range l.acks {
		if _, found := slices.BinarySearch(stored, a.id); !found && !a.missing && a.at.Before(before) {
			l.acks[i].missing = true
			n++
		}
	}
	return n
}

func (l *load) write(ctx context.Context, c *cluster, i int) {
	var conn *pgx.Conn
	for sleep(ctx, l.pause()) == nil {
		attempt, cancel := context.WithTimeout(ctx, writeTimeout)
		if conn == nil || conn.IsClosed() {
			conn, _ = c.connect(attempt, i) // failures are expected
		}
		if conn != nil {
			l.insert(attempt, conn, i)
		}
		cancel()
	}
	if conn != nil {
		_ = conn.Close(ctx) // no response is expected
	}
}

// pause returns the time until a writer's next attempt. In a long gap it is 1% of the gap, which saves CPU and bounds the error.
func (l *load) pause() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.measuring.Load() || len(l.acks) == 0 {
		return idlePause
	}
	return max(measuringPause, time.Since(l.acks[len(l.acks)-1].at)/100)
}

func (l *load) insert(ctx context.Context, conn *pgx.Conn, server int) {
	id := l.lastID.Add(1)
	if _, err := conn.Exec(ctx, fmt.Sprintf("INSERT INTO writes VALUES (%d)", id)); err != nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acks = append(l.acks, ack{id: id, server: server, at: time.Now()})
}
