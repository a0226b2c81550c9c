// Package events keeps a node's latest events in memory and in a bounded file.
//
// Recording never waits for the disk: a goroutine appends to the file, without syncing. A crash may therefore lose the latest events.
package events

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"

	"github.com/cairndb/cairn/api/eventpb"
	"github.com/cairndb/cairn/internal/base"
)

// Config configures a Log. All fields are required.
type Config struct {
	Path        string
	Node        base.NodeID
	Incarnation base.Incarnation
	UnixMicros  func() int64
	Logger      *slog.Logger
}

// Log holds the latest MaxEvents events of a node. It is safe for concurrent use.
type Log struct {
	cfg     Config
	file    file
	pending chan struct{} // capacity 1; wakes the writer
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup

	mu     sync.Mutex
	events []*eventpb.Event // by Seq. Elements are never overwritten, so readers use the slice without the lock
	seq    uint64
}

// Open reads the events of earlier runs, up to the first damaged record. File errors are only logged: a node must run without its history.
func Open(cfg Config) *Log {
	l := &Log{cfg: cfg, file: file{path: cfg.Path}, pending: make(chan struct{}, 1)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	events, err := l.file.load()
	if err != nil {
		cfg.Logger.Warn("cannot read all earlier events", "file", cfg.Path, "error", err)
	}
	l.events = events[max(0, len(events)-MaxEvents):]
	// Readers may have seen events that a crash has lost. Their numbers must not be reused.
	l.seq = max(l.file.seq, uint64(cfg.Incarnation)<<32)
	return l
}

// Start starts writing events to the file.
func (l *Log) Start() { l.wg.Go(l.write) }

// Stop writes the remaining events. Later events stay in memory.
func (l *Log) Stop() {
	l.cancel()
	l.wg.Wait()
}

// Record takes ownership of e, and sets its node, sequence number and time. It does no I/O. A nil Log discards the event.
func (l *Log) Record(e *eventpb.Event) {
	if l == nil {
		return
	}
	e.Message, e.Group = clip(e.Message), clip(e.Group)
	l.mu.Lock()
	l.seq++
	e.NodeId, e.Seq, e.UnixMicros = uint64(l.cfg.Node), l.seq, l.cfg.UnixMicros()
	l.events = append(l.events[max(0, len(l.events)+1-MaxEvents):], e)
	l.mu.Unlock()
	select {
	case l.pending <- struct{}{}:
	default:
	}
}

// Read returns the matching events with a sequence number above after, oldest first, and the value of after for the next call. Callers must not modify
// the events.
func (l *Log) Read(f *eventpb.Filter, after uint64) (events []*eventpb.Event, next uint64) {
	for _, e := range newer(l.all(), after) {
		after = e.Seq
		if f == nil || matches(f, e) {
			events = append(events, e)
		}
	}
	return events, after
}

func (l *Log) all() []*eventpb.Event {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.events
}

func (l *Log) write() {
	failing := false
	for stopped := false; !stopped; {
		select {
		case <-l.pending:
		case <-l.ctx.Done():
			stopped = true
		}
		err := l.file.save(l.all())
		if err != nil && !failing {
			l.cfg.Logger.Warn("cannot write events", "file", l.cfg.Path, "error", err)
		}
		failing = err != nil
	}
}

// clip returns at most maxText bytes of valid UTF-8, which protobuf requires.
func clip(s string) string {
	return strings.Clone(strings.ToValidUTF8(s[:min(len(s), maxText)], "?"))
}

func newer(events []*eventpb.Event, seq uint64) []*eventpb.Event {
	i := len(events)
	for i > 0 && events[i-1].Seq > seq {
		i--
	}
	return events[i:]
}

func matches(f *eventpb.Filter, e *eventpb.Event) bool {
	return (f.Group == "" || f.Group == e.Group) &&
		(f.Shard == nil || e.Shard != nil && *f.Shard == *e.Shard) &&
		(f.NodeId == 0 || f.NodeId == e.NodeId || f.NodeId == e.PeerNodeId) &&
		(len(f.Kinds) == 0 || slices.Contains(f.Kinds, e.Kind)) &&
		e.UnixMicros >= f.SinceUnixMicros
}
