// Package watch runs the watches of a node (docs/design/watch.md). The hub, a state machine in meta/watchhub, makes
// the decisions. This package adds the goroutine that steps the hub (loop.go), a mailbox that never blocks the replicas
// that apply entries (mailbox.go), goroutines that answer the hub's requests (ask.go), and the streams of clients.
package watch

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/watchhub"
)

// Ranges executes the hub's requests. node/router implements it.
type Ranges interface {
	// Changes returns a page of a span's events.
	Changes(context.Context, *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error)
	// CloseRevisions raises the revisions of idle ranges, so that they hold back no events (meta/watchhub/closing.go).
	CloseRevisions(ctx context.Context, ks base.KeyspaceID, quiet []watchhub.IdleSpan) error
	// Now returns the current revision of a span: all later writes there get higher ones.
	Now(ctx context.Context, ks base.KeyspaceID, start, end []byte) (base.Revision, error)
}

// Config configures Watches.
type Config struct {
	Ranges Ranges
	// Subscribe tells this node's replica of a range to start or stop reporting its events. It must not block.
	Subscribe func(watchhub.Subscription)
	Now       func() base.Instant
	Seed      uint64
	Memory    memory.Limit // of the node; the queues and caches are sized for it
	// ProgressInterval is the interval of progress notifications, for watches that requested them; 0:
	// watchhub.WatchProgressInterval.
	ProgressInterval time.Duration
	Logger           *slog.Logger
}

// Validate returns an error if a required field is missing.
func (c *Config) Validate() error {
	if c.Ranges == nil || c.Subscribe == nil || c.Now == nil || c.Logger == nil {
		return errors.New("incomplete configuration")
	}
	return nil
}

// Sink receives the responses of a stream. One goroutine calls its methods, which must not block.
type Sink interface {
	// Outs sends responses. It must not keep the slice after it has returned.
	Outs([]watchhub.Out)
	// End reports that the stream has ended. It may be called again until the stream is closed.
	End(error)
}

// Watches runs all watches of a node.
type Watches struct {
	cfg          Config
	mailbox      *mailbox
	lastStreamID atomic.Uint64

	hub     *watchhub.Hub // this and the following fields belong to the loop
	streams map[watchhub.StreamID]*stream
	pending map[uint64]context.CancelFunc
	touched []*stream        // streams with responses in the current step
	spare   [][]watchhub.Out // empty batches, for reuse

	counts counts
	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// New returns a node's watches. Start runs them.
func New(cfg Config) (*Watches, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("watch: %w", err)
	}
	hc := watchhub.Config{
		ProgressInterval: cfg.ProgressInterval,
		Rand:             base.NewRand(cfg.Seed),
		QueuedBytes:      cfg.Memory.Scale(watchhub.WatchQueuedBytes),
		TotalTailBytes:   cfg.Memory.Scale(watchhub.TotalTailBytes),
	}
	if err := hc.Validate(); err != nil {
		return nil, fmt.Errorf("watch: %w", err)
	}
	w := &Watches{
		cfg: cfg, mailbox: newMailbox(), hub: watchhub.NewHub(hc), streams: make(map[watchhub.StreamID]*stream),
		pending: make(map[uint64]context.CancelFunc),
	}
	w.ctx, w.cancel = context.WithCancel(context.Background())
	return w, nil
}

// Start runs the hub until Stop.
func (w *Watches) Start() { w.wg.Go(w.run) }

// Stop ends all streams and waits for all goroutines.
func (w *Watches) Stop() {
	w.mailbox.close()
	w.cancel()
	w.wg.Wait()
}

// OnEvents reports what this node's replica of a range has applied. It does not block.
func (w *Watches) OnEvents(a watchhub.Applied) { w.mailbox.addApplied(&a) }

// OnReplicaRemoved reports that this node's replica of a range was removed.
func (w *Watches) OnReplicaRemoved(id base.RangeID) { w.mailbox.replicaRemoved(id) }

// Stream is a stream of watches. Its methods may be called from any goroutine. Create, Cancel and Progress block while
// too many requests are pending on the node, so a Sink must not call them.
type Stream interface {
	Create(id int64, spec watchhub.Spec)
	Cancel(id int64)
	Progress()
	// Sent reports that output of this size, in Out.Bytes, was sent to the client.
	Sent(bytes int)
	Close()
}

// stream implements Stream.
type stream struct {
	owner *Watches
	id    watchhub.StreamID
	sink  Sink

	batch     []watchhub.Out // responses of the current step; this and the following fields belong to the loop
	maxEvents int            // highest number of events in a response of the batch
	watches   int64
	unsent    int  // bytes that were not reported as sent
	behind    bool // unsent has exceeded the limit

	lastProgress base.Instant // when bytes were last reported as sent, or there were none to send
}

// Open creates a stream. It returns base.ErrStopped when the node stops.
func (w *Watches) Open(sink Sink) (Stream, error) {
	s := &stream{owner: w, id: watchhub.StreamID(w.lastStreamID.Add(1)), sink: sink}
	ok := w.mailbox.do(func(h *watchhub.Hub) {
		w.streams[s.id] = s
		w.counts.streams.Add(1)
		h.Open(s.id)
	})
	if !ok {
		return nil, base.ErrStopped
	}
	return s, nil
}

// Create starts a watch with the given ID; if it is 0, one is chosen.
func (s *stream) Create(id int64, spec watchhub.Spec) {
	s.request(func(h *watchhub.Hub) { h.Create(s.id, id, spec) })
}

// Cancel ends a watch.
func (s *stream) Cancel(id int64) {
	s.request(func(h *watchhub.Hub) { h.Cancel(s.id, id) })
}

// Progress requests a progress notification for all watches.
func (s *stream) Progress() {
	s.request(func(h *watchhub.Hub) { h.Progress(s.id) })
}

// request passes a client's request to the hub, once the mailbox has room.
func (s *stream) request(f func(*watchhub.Hub)) {
	if s.owner.mailbox.waitForRoom() {
		s.owner.mailbox.do(f)
	}
}

// Sent reports that the sink has passed this many bytes of responses on to the client.
func (s *stream) Sent(bytes int) { s.owner.mailbox.addSent(s.id, bytes) }

// Close ends the stream. The sink may still get responses, which it can discard.
func (s *stream) Close() {
	s.owner.mailbox.do(func(h *watchhub.Hub) {
		if s.owner.streams[s.id] == nil {
			return
		}
		h.CloseStream(s.id)
		delete(s.owner.streams, s.id)
		s.owner.counts.streams.Add(-1)
		s.owner.counts.watches.Add(-s.watches)
		if s.behind {
			s.owner.counts.behind.Add(-1)
		}
	})
}
