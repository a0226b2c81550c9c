package watch

import (
	"cmp"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// errStalled has the code Unavailable, so that etcd's clients resume their watches.
var errStalled = status.Error(codes.Unavailable, "watch consumer too slow, and other streams need the memory")

// run is the loop: it passes the input from the mailbox to the hub, steps the hub, and carries out the effects.
func (w *Watches) run() {
	timer := time.NewTimer(0)
	defer timer.Stop()
	var p pace
	var nextCheck base.Instant // when to check for stalled streams
	for {
		select {
		case <-w.mailbox.signal:
		case <-timer.C:
		case <-w.ctx.Done():
			w.endStreams()
			return
		}
		mail := w.mailbox.take()
		for _, it := range mail.items {
			if it.applied != nil {
				w.hub.OnApplied(it.applied)
			} else {
				it.do(w.hub)
			}
		}
		now := w.cfg.Now()
		for id, bytes := range mail.sent {
			w.hub.Sent(id, bytes)
			w.onSent(id, bytes, now)
		}
		eff := w.hub.Step(now)
		wake, mayWakeEarly := p.next(now, w.carryOut(&eff), eff.Wake)
		if w.hub.Starved() {
			if now >= nextCheck {
				w.endStalled(now)
				nextCheck = now.Add(stallCheckInterval)
			}
			wake = min(cmp.Or(wake, nextCheck), nextCheck)
		}
		if mayWakeEarly {
			w.mailbox.resumeWakeups()
		}
		if wake == 0 {
			timer.Stop()
		} else {
			timer.Reset(max(0, wake.Sub(now)))
		}
	}
}

// carryOut carries out the effects of a step. It returns the result of send.
func (w *Watches) carryOut(eff *watchhub.Effects) (unbatched int) {
	unbatched = w.send(eff.Out)
	for _, e := range eff.Ends {
		if s := w.streams[e.Stream]; s != nil {
			s.sink.End(e.Err)
		}
	}
	for _, sub := range eff.Subscriptions {
		w.cfg.Subscribe(sub)
	}
	for i := range eff.Requests {
		w.startRequest(&eff.Requests[i])
	}
	for _, id := range eff.Cancel {
		w.cancelRequest(id)
	}
	return unbatched
}

// send passes each stream its responses, all at once. It returns the number of responses that would have been needed
// without batching, that is, with one event each. The pause after the step depends on this number (pace.go).
func (w *Watches) send(outs []watchhub.Out) (unbatched int) {
	events, now := 0, w.cfg.Now()
	for i := range outs {
		o := &outs[i]
		s := w.streams[o.Stream]
		if s == nil {
			continue
		}
		switch {
		case o.Kind == watchhub.Created:
			s.watches++
			w.counts.watches.Add(1)
		case o.Kind == watchhub.Canceled && o.Watch != noWatch:
			assert.Debug(s.watches > 0, "a watch is canceled twice, or before it was created")
			s.watches--
			w.counts.watches.Add(-1)
		}
		events += len(o.Events)
		if s.unsent == 0 {
			s.lastProgress = now
		}
		s.unsent += o.Bytes
		if s.unsent >= watchhub.WatchStreamBytes && !s.behind {
			s.behind = true
			w.counts.behind.Add(1)
		}
		if len(s.batch) == 0 {
			w.touched = append(w.touched, s)
			if n := len(w.spare); n > 0 {
				s.batch, w.spare = w.spare[n-1], w.spare[:n-1]
			}
		}
		s.batch = append(s.batch, *o)
		s.maxEvents = max(s.maxEvents, len(o.Events))
	}
	w.counts.events.Add(uint64(events)) // count the events before any client can receive them
	w.counts.responses.Add(uint64(len(outs)))
	for _, s := range w.touched {
		assert.Debug(len(s.batch) > 0, "a stream is listed twice in one step")
		s.sink.Outs(s.batch)
		w.spare = append(w.spare, base.Emptied(s.batch))
		unbatched += min(s.maxEvents, watchPauseEvents)
		s.batch, s.maxEvents = nil, 0
	}
	w.touched = base.Emptied(w.touched)
	if len(w.spare) > spareBatches {
		clear(w.spare[spareBatches:])
		w.spare = w.spare[:spareBatches]
	}
	return unbatched
}

// onSent records that a stream has sent some bytes, and updates whether it is behind, by the same rule as the hub.
func (w *Watches) onSent(id watchhub.StreamID, bytes int, now base.Instant) {
	s := w.streams[id]
	if s == nil {
		return
	}
	s.lastProgress = now
	s.unsent -= bytes
	assert.Debug(s.unsent >= 0, "a stream has sent more bytes than it was given")
	if s.behind && s.unsent <= watchhub.WatchStreamBytes/2 {
		s.behind = false
		w.counts.behind.Add(-1)
	}
}

// endStalled ends the streams that have sent nothing of their queues for stallTimeout.
func (w *Watches) endStalled(now base.Instant) {
	ended := 0
	for _, s := range w.streams {
		if s.unsent > 0 && now.Sub(s.lastProgress) >= stallTimeout {
			s.sink.End(errStalled)
			s.lastProgress = now // do not end the stream again while it closes
			ended++
		}
	}
	if ended > 0 {
		w.cfg.Logger.Warn("ended watch streams whose clients do not read them", "streams", ended)
	}
}

// noWatch is the ID in the refusal of a watch that was never created.
const noWatch = -1

// spareBatches is the number of batches that are kept for reuse, mostly enough for the streams that one step sends to.
const spareBatches = 128

// endStreams ends all streams when the node stops. The mailbox is closed by then.
func (w *Watches) endStreams() {
	for _, it := range w.mailbox.take().items {
		if it.do != nil {
			it.do(w.hub) // a pending request may open a stream, which must be ended too
		}
	}
	for _, s := range w.streams {
		s.sink.End(base.ErrStopped)
	}
	for id := range w.pending {
		w.cancelRequest(id)
	}
}
