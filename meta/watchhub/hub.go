package watchhub

import (
	"bytes"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Reasons for refused creates, in etcd's words.
const (
	reasonDuplicate = "mvcc: duplicate watch ID provided on the WatchStream"
	reasonEmpty     = "mvcc: watcher range is empty"
	reasonCompacted = "etcdserver: mvcc: required revision has been compacted"
)

// Config configures a Hub.
type Config struct {
	ProgressInterval time.Duration // between progress notifications, before up to 10 % of jitter
	Rand             *base.Rand    // for jitter
	// These size limits default to WatchStreamBytes, watchTailBytes, watchMergeBytes and WatchResponseBytes, which
	// describe them.
	StreamBytes, TailBytes, MergeBytes, ResponseBytes int
	// These limits for all watches together default to WatchQueuedBytes and TotalTailBytes.
	QueuedBytes, TotalTailBytes int
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	if c.ProgressInterval == 0 {
		c.ProgressInterval = WatchProgressInterval
	}
	if c.StreamBytes == 0 {
		c.StreamBytes = WatchStreamBytes
	}
	if c.TailBytes == 0 {
		c.TailBytes = watchTailBytes
	}
	if c.ResponseBytes == 0 {
		c.ResponseBytes = WatchResponseBytes
	}
	if c.QueuedBytes == 0 {
		c.QueuedBytes = WatchQueuedBytes
	}
	if c.TotalTailBytes == 0 {
		c.TotalTailBytes = TotalTailBytes
	}
	if c.MergeBytes == 0 {
		c.MergeBytes = watchMergeBytes
	}
}

// Validate returns an error for each invalid field.
func (c *Config) Validate() error {
	var errs []error
	if c.ProgressInterval < 0 {
		errs = append(errs, errors.New("progress interval must not be negative"))
	}
	if min(c.StreamBytes, c.TailBytes, c.MergeBytes, c.ResponseBytes, c.QueuedBytes, c.TotalTailBytes) < 0 {
		errs = append(errs, errors.New("size limits must not be negative"))
	}
	if c.Rand == nil {
		errs = append(errs, errors.New("missing source of random numbers"))
	}
	return errors.Join(errs...)
}

// Hub holds all watches of a node. One goroutine owns it: it reports events to the hub and then steps it.
type Hub struct {
	cfg     Config
	now     base.Instant
	effects Effects
	outBuf  []Out // Effects.Out of the previous step, whose memory is reused
	timers  timers
	streams map[StreamID]*stream
	sources map[base.RangeID]*source
	layout  []*source // all sources, sorted by keyspace and start key

	catchingUp map[catchUpKey]*cursor // cursors that are catching up, and that new watches may join
	lost       []*part                // parts whose range is unknown
	retryLost  bool                   // the ranges of lost parts may be known now
	grown      []*source              // sources whose span has grown, so that waiting parts may attach

	requests      map[uint64]pendingRequest
	lastRequestID uint64
	pulls         int       // the pulls in flight that count towards maxPulls
	queued        []puller  // waiting for a pull
	polls         []*source // sources that may have to pull
	resolving     []*part   // lost parts whose range was asked for

	unsent  int       // bytes queued in all streams
	starved []*stream // streams that are full because of WatchQueuedBytes

	ready          []*stream     // streams with room and parked watches
	eventsExamined int           // cached events examined in this step; see maxEventsPerStep
	group          []*watch      // scratch space for resumeParked
	parked         []parkedWatch // scratch space for resumeParked

	blockingSources  []*source    // sources that block cursors, or did so recently
	delayRestarts    []*source    // sources whose delay before closing restarts at the next step
	closeAt          base.Instant // when the next blocking source may be closed (closing.go)
	awaitingProgress []*stream    // streams with an unanswered progress request
	touched          []*part      // scratch space for feedSource
}

// NewHub returns a hub without watches.
func NewHub(cfg Config) *Hub {
	cfg.EnsureDefaults()
	return &Hub{
		cfg:        cfg,
		streams:    map[StreamID]*stream{},
		sources:    map[base.RangeID]*source{},
		catchingUp: map[catchUpKey]*cursor{},
		requests:   map[uint64]pendingRequest{},
		closeAt:    base.Never,
	}
}

// Open creates a stream. All its watches are in one keyspace, since revisions of different keyspaces are not
// comparable.
func (h *Hub) Open(id StreamID) {
	if h.streams[id] == nil {
		h.streams[id] = &stream{id: id}
	}
}

// CloseStream ends a stream and its watches, without further responses.
func (h *Hub) CloseStream(id StreamID) {
	st := h.streams[id]
	if st == nil {
		return
	}
	st.closed = true
	delete(h.streams, id)
	for _, w := range st.watches {
		h.markEnded(w)
	}
	st.watches, st.byID, st.parked, st.creating = nil, nil, nil, nil
	h.freeQueueBytes(st.unsent)
}

// Create starts a watch with the given ID; if it is 0, the hub chooses one. The responses come as Outs, Created first.
func (h *Hub) Create(sid StreamID, id int64, spec Spec) {
	st := h.streams[sid]
	if st == nil {
		return
	}
	h.limitDeferred(st)
	watched, reason := spanOf(spec)
	if id != 0 && st.watch(id) != nil && reason == "" {
		reason = reasonDuplicate
	}
	s := h.findSource(watched.keyspace, watched.start)
	if reason != "" {
		o := Out{Kind: Canceled, Watch: -1, Reason: reason}
		if s != nil {
			o.Revision = s.next - 1
		}
		h.refuse(st, o)
		return
	}
	st.keyspace = watched.keyspace
	for id == 0 && st.watch(st.nextID) != nil {
		st.nextID++
	}
	if id == 0 {
		id = st.nextID
		st.nextID++
	}
	w := &watch{stream: st, id: id, next: spec.From, flags: flagsOf(spec)}
	st.add(w)
	if spec.Progress {
		h.scheduleTick(st)
	}
	st.queueCreate(w, watched)
	if s == nil || !s.covers(watched.start, watched.end) {
		c := newCursor(watched, spec.From)
		c.startsNow = spec.From == 0
		c.add(w)
		h.markLost(&c.part) // the next step looks for its range
		return
	}
	if spec.From == 0 {
		w.next = s.next
	}
	if h.answerCreate(w, s.next-1) && !h.refuseCompacted(w, watched) {
		h.assignCursor(watched, w)
	}
}

// refuseCompacted ends a new watch if its start revision is known to be compacted, even if the hub still has the
// events.
func (h *Hub) refuseCompacted(w *watch, watched span) bool {
	s := h.findSource(watched.keyspace, watched.start)
	if s == nil || !s.covers(watched.start, watched.end) || w.next >= s.compacted {
		return false
	}
	h.endWatch(w, Out{Kind: Canceled, Revision: s.next - 1, Compacted: s.compacted})
	return true
}

func spanOf(spec Spec) (watched span, reason string) {
	end := string(spec.End)
	if len(spec.Start)+1 == len(end) && end[len(end)-1] == 0 && bytes.HasPrefix(spec.End, spec.Start) {
		// The span is a single key, so start can share the memory of end.
		watched = span{keyspace: spec.Keyspace, start: end[:len(spec.Start)], end: end, prev: spec.PrevKV}
	} else {
		watched = span{keyspace: spec.Keyspace, start: string(spec.Start), end: end, prev: spec.PrevKV}
	}
	switch {
	case spec.Refusal != "":
		return watched, spec.Refusal
	case spec.From < 0:
		return watched, reasonCompacted
	case !before(watched.start, watched.end):
		return watched, reasonEmpty
	}
	return watched, ""
}

func flagsOf(spec Spec) (f flags) {
	for flag, set := range [...]bool{spec.NoPut, spec.NoDelete, spec.Fragment, spec.Progress} {
		if set {
			f |= 1 << flag
		}
	}
	return f
}

// Cancel ends a watch, if it exists.
func (h *Hub) Cancel(sid StreamID, id int64) {
	st := h.streams[sid]
	if st == nil {
		return
	}
	if w := st.watch(id); w != nil {
		revision := base.Revision(0)
		if c := w.cursor; c != nil && !c.startsNow && c.part.source != nil {
			revision = c.part.source.next - 1
		}
		last := Out{Kind: Canceled, Watch: id, Revision: revision}
		if h.answerCreate(w, revision) {
			h.respond(w, last)
		} else {
			answer := st.creation(w)
			last.Revision = answer.outs[0].Revision
			answer.watch, answer.outs = nil, append(answer.outs, last)
		}
		h.remove(w)
	}
}

// endWatch sends the last response of a watch and removes it.
func (h *Hub) endWatch(w *watch, last Out) {
	h.respond(w, last)
	h.remove(w)
}

// onKeyspaceDropped ends all streams of a dropped keyspace. It does not cancel their watches one by one, because etcd's
// client reports a reason other than compaction only if the whole stream ends.
func (h *Hub) onKeyspaceDropped(why *base.KeyspaceDropped) {
	for _, id := range slices.Sorted(maps.Keys(h.streams)) {
		if h.streams[id].keyspace == why.Keyspace {
			h.CloseStream(id)
			h.effects.Ends = append(h.effects.Ends, End{Stream: id, Err: why})
		}
	}
	for _, s := range slices.Clone(h.layout) {
		if s.keyspace == why.Keyspace {
			h.removeSource(s)
		}
	}
}

func (h *Hub) remove(w *watch) {
	h.releaseStream(w)
	w.stream.remove(w)
	h.markEnded(w)
}

// markEnded removes an ended watch from its cursor.
func (h *Hub) markEnded(w *watch) {
	w.flags |= ended
	if w.cursor != nil {
		h.removeFromCursor(w)
	}
}

// removeFromCursor removes a watch from its cursor, and drops the cursor if no watch remains.
func (h *Hub) removeFromCursor(w *watch) {
	c := w.cursor
	c.remove(w)
	if len(c.watches) == 0 && !c.settling {
		h.drop(c)
	}
}

// Step does the work that is due, and returns all effects since the previous step. The caller owns the effects, except
// that Out is valid only until the next step. It must process Out and Subscriptions in order, and Requests before
// Cancel.
func (h *Hub) Step(now base.Instant) Effects {
	h.now = now
	h.timers.run(now)
	h.resolveLost()
	h.unpark()
	h.resolveLost()
	h.issuePulls()
	h.sendProgress()
	h.closeIdleSources()
	h.timers.start(now)
	if assert.Expensive {
		assert.Debug(h.unsent == h.sumUnsent(), "the hub and its streams disagree about the queued bytes")
	}
	eff := h.effects
	h.effects, h.outBuf = Effects{Out: base.Emptied(h.outBuf)}, eff.Out
	eff.Wake = h.timers.next()
	if h.closeAt != base.Never && (eff.Wake == 0 || h.closeAt < eff.Wake) {
		eff.Wake = h.closeAt
	}
	if len(h.ready) > 0 || h.retryLost || len(h.polls) > 0 {
		eff.Wake = now
	}
	return eff
}

// sumUnsent adds up the bytes that are queued in the streams.
func (h *Hub) sumUnsent() (bytes int) {
	for _, st := range h.streams {
		bytes += st.unsent
	}
	return bytes
}
