// Package events keeps a node's latest events, which `cairn events` shows, in memory and in bounded files. Data that is
// too large for memory belongs in node/recorder.
//
// Recording never waits for the disk: a goroutine appends to the files, without syncing. A crash may therefore lose the
// latest events.
package events

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Config configures a Log. All fields are required.
type Config struct {
	Path        string // the file of auditTrack; the other tracks add a suffix
	Node        base.NodeID
	Incarnation base.Incarnation
	UnixMicros  func() int64
	Logger      *slog.Logger
}

// Log holds the latest MaxEvents events of each track (a group of event kinds). It is safe for concurrent use.
type Log struct {
	cfg     Config
	files   [trackCount]file
	pending chan struct{} // capacity 1; wakes the writer
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup

	mu sync.Mutex
	// events has the events of each track, sorted by Seq. Elements are never overwritten, so readers use the slices
	// without the lock.
	events [trackCount][]*clusterpb.Event
	seq    uint64
}

// A track is a separate list and file for some kinds of events, so that a flood of other kinds does not displace them.
const (
	auditTrack = iota // also the events of shards and rollouts
	healthTrack
	rangeTrack
	trackCount
)

func trackOf(k clusterpb.Kind) int {
	switch k {
	case clusterpb.Kind_KIND_HEALTH, clusterpb.Kind_KIND_OPERATION, clusterpb.Kind_KIND_SLOW_REQUEST:
		return healthTrack
	case clusterpb.Kind_KIND_PLACEMENT, clusterpb.Kind_KIND_ELECTION:
		return rangeTrack
	}
	return auditTrack
}

// Open reads the events of earlier runs, up to the first damaged record. File errors are only logged: a node must run
// without its history.
func Open(cfg Config) *Log {
	// Readers may have seen events that a crash has lost. Starting from the incarnation ensures that their sequence
	// numbers are not reused.
	l := &Log{cfg: cfg, pending: make(chan struct{}, 1), seq: uint64(cfg.Incarnation) << 32}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	for i, suffix := range [trackCount]string{healthTrack: "-health", rangeTrack: "-ranges"} {
		f := &l.files[i]
		f.path = cfg.Path + suffix
		events, err := f.load()
		if err != nil {
			cfg.Logger.Warn("cannot read all earlier events", "file", f.path, "error", err)
		}
		l.events[i], l.seq = events[max(0, len(events)-MaxEvents):], max(l.seq, f.seq)
	}
	return l
}

// Start starts writing events to the file.
func (l *Log) Start() { l.wg.Go(l.write) }

// Stop writes the remaining events. Later events stay in memory.
func (l *Log) Stop() {
	l.cancel()
	l.wg.Wait()
}

// Record takes ownership of e, and sets its node, sequence number and time. It does no I/O. A nil Log discards the
// event.
func (l *Log) Record(e *clusterpb.Event) {
	if l == nil {
		return
	}
	e.Message, e.Group = clip(e.Message), clip(e.Group)
	if op := e.Operation; op != nil {
		op.Title, op.Note = clip(op.Title), clip(op.Note)
	}
	l.mu.Lock()
	l.seq++
	e.NodeId, e.Seq, e.UnixMicros = uint64(l.cfg.Node), l.seq, l.cfg.UnixMicros()
	track := &l.events[trackOf(e.Kind)]
	assert.Debug(len(*track) == 0 || (*track)[len(*track)-1].Seq < e.Seq,
		"events are not sorted by their sequence numbers")
	*track = append((*track)[max(0, len(*track)+1-MaxEvents):], e)
	l.mu.Unlock()
	select {
	case l.pending <- struct{}{}:
	default:
	}
}

// Read returns the matching events with Seq > after, oldest first. To continue, pass next to the following call.
// Callers must not modify the events.
func (l *Log) Read(f *clusterpb.Filter, after uint64) (events []*clusterpb.Event, next uint64) {
	next = after
	for _, track := range l.tracks() {
		for _, e := range eventsAfter(track, after) {
			next = max(next, e.Seq)
			if f == nil || Matches(f, e) {
				events = append(events, e)
			}
		}
	}
	slices.SortFunc(events, func(a, b *clusterpb.Event) int { return cmp.Compare(a.Seq, b.Seq) })
	return events, next
}

// DiscardedUntil returns the time up to which the log may have discarded events with Seq > after, or 0 if it has all.
func (l *Log) DiscardedUntil(after uint64) (unixMicros int64) {
	for _, track := range l.tracks() {
		if len(track) == MaxEvents && track[0].Seq > after+1 {
			unixMicros = max(unixMicros, track[0].UnixMicros)
		}
	}
	return unixMicros
}

// Bytes estimates the memory of the kept events. It visits all of them.
func (l *Log) Bytes() (n int64) {
	for _, track := range l.tracks() {
		for _, e := range track {
			n += eventOverhead + int64(len(e.Message)+len(e.Group)+len(e.Caller)+len(e.CallerAddress))
			if e.Move != nil {
				n += moveOverhead
			}
			if op := e.Operation; op != nil {
				n += operationOverhead + int64(len(op.Title)+len(op.Note))
			}
		}
	}
	return n
}

func (l *Log) tracks() [trackCount][]*clusterpb.Event {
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
		var err error
		for i, track := range l.tracks() {
			err = errors.Join(err, l.files[i].save(track))
		}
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

func eventsAfter(events []*clusterpb.Event, seq uint64) []*clusterpb.Event {
	i := len(events)
	for i > 0 && events[i-1].Seq > seq {
		i--
	}
	return events[i:]
}

// Matches reports whether a filter selects an event.
func Matches(f *clusterpb.Filter, e *clusterpb.Event) bool {
	return (f.Group == "" || f.Group == e.Group) &&
		(f.Shard == nil || e.Shard != nil && *f.Shard == *e.Shard || slices.Contains(e.RelatedShards, *f.Shard)) &&
		(f.NodeId == 0 || f.NodeId == e.NodeId || f.NodeId == e.PeerNodeId) &&
		(f.RangeId == 0 || f.RangeId == e.RangeId) &&
		(len(f.Kinds) == 0 || slices.Contains(f.Kinds, e.Kind)) &&
		e.UnixMicros >= f.SinceUnixMicros && (f.UntilUnixMicros == 0 || e.UnixMicros <= f.UntilUnixMicros)
}
