// Package logqueue keeps a slow or blocked log from blocking the code that writes to it.
//
// A write to a pipe that is not read, or to a file on a stalled disk, may never return. A goroutine that keeps a lease
// must not wait for that, so a Handler only queues the record, and another goroutine passes it on. If the queue is
// full, the oldest record is dropped, because the last lines before an exit matter most. The log then gets a line with
// the number of dropped records. An idle Handler has no goroutine.
package logqueue

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// Handler is a slog.Handler that never waits for the handler behind it. It is safe for concurrent use.
type Handler struct {
	next slog.Handler
	*queue
}

// queue is shared by a Handler and the handlers derived from it.
type queue struct {
	root slog.Handler // gets the reports of dropped records

	mu      sync.Mutex
	entries []entry
	drained chan struct{} // closed when the writing goroutine ends; nil if there is none
	dropped uint64
	// reported is the number of dropped records that the log already mentions.
	reported uint64
	// stalled is set if a Flush has timed out, and no record was written since.
	stalled bool
	closed  bool
}

type entry struct {
	ctx     context.Context
	handler slog.Handler
	record  slog.Record
	dropped uint64 // the number of records right before this one that were dropped; set by take
}

// New returns a Handler that passes records to next, in order. If next is a Handler already, New returns it.
func New(next slog.Handler) *Handler {
	if h, ok := next.(*Handler); ok {
		return h
	}
	return &Handler{next, &queue{root: next}}
}

// Enabled implements slog.Handler.
func (h *Handler) Enabled(ctx context.Context, level slog.Level) bool {
	return h.next.Enabled(ctx, level)
}

// WithAttrs implements slog.Handler.
func (h *Handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &Handler{h.next.WithAttrs(attrs), h.queue}
}

// WithGroup implements slog.Handler.
func (h *Handler) WithGroup(name string) slog.Handler {
	return &Handler{h.next.WithGroup(name), h.queue}
}

// Handle implements slog.Handler. It does no I/O.
func (h *Handler) Handle(ctx context.Context, r slog.Record) error {
	e := entry{ctx: context.WithoutCancel(ctx), handler: h.next, record: freezeRecord(r)}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return nil
	}
	if len(h.entries) == maxRecords {
		h.pop()
		h.dropped++
	}
	h.entries = append(h.entries, e)
	if h.drained == nil {
		h.drained = make(chan struct{})
		go h.write()
	}
	return nil
}

// Dropped returns the number of records that did not fit into the queue.
func (q *queue) Dropped() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped
}

// Flush waits until the queue is empty, for at most flushTimeout. It does not wait again for a log that has accepted
// nothing since an earlier Flush timed out.
func (q *queue) Flush() {
	q.mu.Lock()
	drained, stalled := q.drained, q.stalled
	q.mu.Unlock()
	if drained == nil || stalled {
		return
	}
	select {
	case <-drained:
	case <-time.After(flushTimeout):
		q.mu.Lock()
		q.stalled = q.drained == drained
		q.mu.Unlock()
	}
}

// Close flushes the queue. Records that are logged after the call are discarded.
func (q *queue) Close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.Flush()
}

// write runs until the queue is empty.
func (q *queue) write() {
	for e, ok := q.take(); ok; e, ok = q.take() {
		// There is no other place to report the errors of a log.
		if e.dropped > 0 {
			report := slog.NewRecord(e.record.Time, slog.LevelError, "dropped log lines: the log was too slow", 0)
			report.AddAttrs(slog.Uint64("lines", e.dropped))
			_ = q.root.Handle(context.Background(), report)
		}
		_ = e.handler.Handle(e.ctx, e.record)
	}
}

// take returns the next record to write. If there is none, it records that the writing goroutine ends.
func (q *queue) take() (e entry, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.stalled = false
	if len(q.entries) == 0 {
		close(q.drained)
		q.entries, q.drained = nil, nil
		return entry{}, false
	}
	e = q.pop()
	e.dropped, q.reported = q.dropped-q.reported, q.dropped
	return e, true
}

// pop removes the oldest record. The caller holds q.mu.
func (q *queue) pop() entry {
	e := q.entries[0]
	q.entries[0] = entry{}
	q.entries = q.entries[1:]
	return e
}
